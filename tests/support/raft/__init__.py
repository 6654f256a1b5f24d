"""Raft and its storage, without a node."""
