"""A server's part in a live migration from Consul."""
