"""Who the servers are: bootstrap, joining, health and recovery."""
