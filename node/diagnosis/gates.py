"""The gates on a path: settings that admit some clients and reject others, which a probe therefore cannot verify."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from node.traffic.older import Entries
from raftstate.chain.kinds.api_gateway import API_GATEWAY, GatewayEntry
from raftstate.chain.kinds.http_route import HTTP_ROUTE, HttpRouteEntry
from raftstate.chain.kinds.request_limits import REQUEST_LIMITS
from raftstate.chain.rate_limits import rate_limits
from raftstate.model.plan import GatewayRule, Plan


def connection_gates(entries: Entries, gateway: str, listener: str) -> Iterator[str]:
    """Yield the gates that a listener applies to all its clients."""
    for item in msgspec.convert(entries.get((API_GATEWAY.name, gateway), {}), GatewayEntry).listeners:
        if item.name == listener:
            gates = {
                "PROXY protocol": item.accepts_proxy_protocol or (item.proxy_protocol and item.proxy_protocol.send),
                "client certificate": item.tls and item.tls.client_validation,
                "ClientAddresses": item.client_addresses,
            }
            yield from (name for name, setting in gates.items() if setting)


def rule_gates(rule: GatewayRule, plan: Plan) -> list[str]:
    """Return the gates of one rule, including the JWT requirement that it inherits from its listener."""
    gates = {
        "ClientAddresses": rule.action.client_addresses,
        "JWT": plan.jwt if rule.listener_jwt else rule.action.jwt,
        "ForwardAuth": rule.action.forward_auth,
    }
    return [name for name, setting in gates.items() if setting]


def route_gates(entries: Entries, gateway: str, listener: str, route: str, service: str) -> list[str]:
    """Return the gates that may apply on a route's way to a service. ``route``: its kind and name."""
    names = list(connection_gates(entries, gateway, listener))
    kind, _, name = route.partition(" ")
    if kind != HTTP_ROUTE.name or (kind, name) not in entries:
        return names
    for item in msgspec.convert(entries.get((API_GATEWAY.name, gateway), {}), GatewayEntry).listeners:
        if item.name == listener and any(policy and policy.jwt for policy in (item.default, item.override)):
            names.append("JWT")
    for rule in msgspec.convert(entries[kind, name], HttpRouteEntry).rules:
        if (filters := rule.filters) is not None and any(backend.name == service for backend in rule.services):
            gates = {"ClientAddresses": filters.client_addresses, "JWT": filters.jwt}
            names += (gate for gate, setting in (*gates.items(), ("ForwardAuth", filters.forward_auth)) if setting)
    return list(dict.fromkeys(names))


def limit_gates(entries: Entries, *services: str) -> Iterator[str]:
    """Yield the rate limits of these services or gateways."""
    for name in dict.fromkeys(services):
        if (REQUEST_LIMITS.name, name) in entries:
            yield f"rate limit in {REQUEST_LIMITS.name} {name}"
        if rate_limits(entries.get(("service-defaults", name))):
            yield f"rate limit in service-defaults {name}"
