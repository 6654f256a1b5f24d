apiVersion: v2
name: lictor
description: Joins a Kubernetes cluster to a Lictor datacenter whose servers run on hosts
version: 0.16.0
kubeVersion: ">=1.30.0-0"
