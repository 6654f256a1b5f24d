"""The settings of a cluster and its nodes: ``cluster.toml``, and what a node does when it changes."""
