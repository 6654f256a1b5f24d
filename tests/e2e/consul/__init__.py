"""Consul's clients and tools, and the migration from Consul."""
