"""Consul's definitions of services and checks, in files and in requests."""
