"""Hosts, networks and service managers."""
