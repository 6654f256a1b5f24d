"""Certificates of nodes, and the TLS contexts of RPC and raft."""
