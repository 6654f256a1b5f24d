"""Installs DNS."""

from functools import partial

from node.agent.host import Host
from node.api.dns.server import DnsServer
from node.config.endpoints import dns_endpoints
lazy from node.multicluster.consul_fallback.client import ConsulFallback


def install(host: Host, fallback: ConsulFallback | None) -> list[DnsServer]:
    """Add a server for each address, and return them. There is none if the port is 0."""
    config = host.config
    servers = []
    for endpoint in dns_endpoints(host.node):
        server = DnsServer(host.backend, host.agent, domain=config.dns_domain, settings=config.dns, fallback=fallback)
        start = partial(server.start, endpoint.host, endpoint.port, with_ipv4=endpoint.with_ipv4)
        host.lifecycle.add_part(start=start, stop=server.stop)
        servers.append(server)
    return servers
