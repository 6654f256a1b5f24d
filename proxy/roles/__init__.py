"""Roles: a sidecar, an ingress gateway or a terminating gateway. Each only wires listeners, filters and clusters."""
