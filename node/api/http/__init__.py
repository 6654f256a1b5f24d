"""Consul's v1 HTTP API, on top of a Backend and a LocalAgent.

`app` combines the `endpoints`, which have one module for each group of routes. Each folder imports only those after
it: `endpoints`, `server`, `writes`, `reads`, `acl` and `ui`, `requests`, `responses`.
"""
