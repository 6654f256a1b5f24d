"""The hostnames in the mesh certificate of an ``api-gateway`` with ``TLS.Enabled``. Pure."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from raftstate.entries.gateway_routes import AttachedRoutes, Listing, common_hosts
from raftstate.entries.ingress import CONSUL_DOMAIN
from raftstate.entries.kinds.api_gateway import GatewayEntry, Listener

HOSTS_MAX = 256
"""Keeps the certificate below the 100 KiB that OpenSSL accepts."""


def api_gateway_names(domain: str, datacenter: str) -> tuple[str, str]:
    """Return the wildcards that cover the DNS names of the services behind API gateways."""
    return f"*.api-gateway.{domain}", f"*.api-gateway.{datacenter}.{domain}"


def required_hosts(
    listeners: Iterable[Listener], route_hosts: Callable[[Listener], Iterable[str]]
) -> tuple[str, ...]:
    """Return the names that the certificate must have; none if no listener serves it.

    ``route_hosts`` returns the hosts that an HTTP listener's routes match.
    """
    hosts: set[str] = set()
    for listener in listeners:
        if listener.serves_mesh_certificate:
            names = {listener.host_pattern, *(route_hosts(listener) if listener.is_http else ())} - {""}
            hosts.update(name.lower() for name in names or {"*"})
    named = {f"*.api-gateway.{CONSUL_DOMAIN}" if host == "*" else host for host in hosts}
    return tuple(sorted(named)[:HOSTS_MAX])


def hosts_of_entry(gateway: str, entry: Mapping[str, Any], listing: Listing) -> tuple[str, ...]:
    """Like `required_hosts`, from the stored entries."""
    if not entry.get("TLS"):
        return ()
    attached = AttachedRoutes(gateway, listing)

    def route_hosts(listener: Listener) -> Iterable[str]:
        for _, route in attached.for_listener(listener):
            yield from common_hosts(listener.hostname, route.hostnames)

    return required_hosts(msgspec.convert(entry, GatewayEntry).served_listeners, route_hosts)
