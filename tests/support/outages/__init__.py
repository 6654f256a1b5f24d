"""The same outages and the same real clients, for Lictor and for Consul."""
