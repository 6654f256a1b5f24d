"""Imports the data of a Consul cluster through both HTTP APIs, for ``lictor import`` and the live migration."""
