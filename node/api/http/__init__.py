"""Consul's v1 HTTP API, on top of a Backend and a LocalAgent.

There is one module per endpoint group. Shared rules are in ``options`` (query parameters), ``respond`` (bodies and
headers), ``errors`` and ``middleware``.
"""
