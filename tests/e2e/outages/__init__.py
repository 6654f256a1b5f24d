"""Agents and their clients during and after outages of the servers."""
