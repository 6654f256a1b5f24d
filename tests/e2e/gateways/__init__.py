"""Ingress, API, terminating and mesh gateways."""
