"""Installs DNS."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from node.agent.host import Host
from node.api.dns.server import DnsServer

if TYPE_CHECKING:
    from node.multicluster.consul_fallback.client import ConsulFallback


def install(host: Host, fallback: ConsulFallback | None) -> list[DnsServer]:
    """Add a server for each address, and return them. There is none if the port is 0."""
    config = host.config
    node = host.node
    if not node.dns_port:
        return []
    servers = []
    for address in (node.dns_address, *node.dns_more_addresses):
        server = DnsServer(host.backend, host.agent, domain=config.dns_domain, settings=config.dns, fallback=fallback)
        host.lifecycle.add_part(start=partial(server.start, address, node.dns_port), stop=server.stop)
        servers.append(server)
    return servers
