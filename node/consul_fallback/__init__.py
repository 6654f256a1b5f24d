"""``consul_fallback``: datacenters that still run Consul are reached through the HTTP API of a Consul agent.

`client` talks to that agent. `node.http.consul_fallback` forwards API requests, and DNS and prepared queries read
instances through it.
"""
