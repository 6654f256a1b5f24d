"""The DNS resolver that a sidecar in transparent mode provides to its app."""
