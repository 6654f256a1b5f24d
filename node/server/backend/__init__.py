"""A server's backend: its reads, its writes, and the route to the leader."""
