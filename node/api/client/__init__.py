"""The client of an agent's HTTP API, for commands, sidecars and the Kubernetes controllers."""
