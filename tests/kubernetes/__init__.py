"""Lictor on a real single-node Kubernetes cluster, beside a host."""
