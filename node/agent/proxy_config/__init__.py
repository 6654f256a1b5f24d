"""Builds the configuration of sidecars and gateways from views of the cluster's state, and streams its changes."""
