"""Cluster discovery for hosts with a Consul configuration. It replaces Consul's gossip-based join.

Each agent listens on its join port (Consul's ``serf_lan``, 8301). Servers that bootstrap a cluster wait there until
``bootstrap_expect`` of them know each other. All other agents use it to learn the servers' addresses.
"""
