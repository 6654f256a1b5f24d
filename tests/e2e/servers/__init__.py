"""Servers: membership, reads, writes, failures and recovery."""
