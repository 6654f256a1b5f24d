"""HTTP clients, servers and messages for tests of the proxy."""
