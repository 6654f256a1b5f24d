"""The router picks a cluster for each connection or request, forwards it, and owns retries and timeouts."""
