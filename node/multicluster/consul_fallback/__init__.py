"""``consul_fallback``: datacenters that still run Consul are reached through the HTTP API of a Consul agent.

`client` talks to that agent. `node.api.http.server.consul_fallback` forwards API requests, and DNS and prepared
queries read instances through it.
"""

FORWARDED_HEADER = "X-Lictor-Consul-Fallback"
"""Marks a request that must not be forwarded to Consul: one of an import, the retry of an unconfirmed write, or one
that has been forwarded already, so that a wrong address cannot cause a loop."""
