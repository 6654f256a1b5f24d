"""Envoy as a sidecar, alone and beside the built-in proxy."""
