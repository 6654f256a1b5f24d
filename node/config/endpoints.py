"""The addresses on which a node serves HTTP and DNS.

``::`` stands for both IP families, as in Consul, unless the same list names an IPv4 address.
"""

import os
import socket
from collections.abc import Sequence

from node.config.settings import NodeConfig
from node.host.data_dir import DataDir
from node.host.listeners import LISTENERS, Endpoint

RESOLVER_PORT = 53
"""A starting node may send its own lookups here. A refusal lets the resolver try its next server at once."""


def http_endpoints(node: NodeConfig) -> list[Endpoint]:
    """Return those of plain HTTP, except for the container address, which may not exist yet."""
    hosts = (node.http_address, *node.http_more_addresses)
    return _endpoints("http", hosts, node.http_port, (*hosts, node.container_address))


def https_endpoints(node: NodeConfig) -> list[Endpoint]:
    """HTTPS has one address. If it shares ``::`` with the list for HTTP, both serve the same families."""
    http_hosts = (node.http_address, *node.http_more_addresses)
    return _endpoints("https", (node.https_address,), node.https_port, http_hosts if "::" in http_hosts else ())


def dns_endpoints(node: NodeConfig) -> list[Endpoint]:
    """Return those for TCP. UDP has the same addresses."""
    hosts = (node.dns_address, *node.dns_more_addresses)
    return _endpoints("dns", hosts, node.dns_port, hosts)


def _endpoints(kind: str, hosts: Sequence[str], port: int, listed: Sequence[str]) -> list[Endpoint]:
    names_ipv4 = any(host and ":" not in host for host in listed)
    return [Endpoint(kind, host, port, with_ipv4=host == "::" and not names_ipv4) for host in hosts if port]


def bind_early(node: NodeConfig) -> None:
    """Let loopback clients wait for a restart. A first start may wait for its cluster, so it refuses them."""
    if os.path.exists(DataDir(node.data_dir).lock_file):
        dns = dns_endpoints(node) if node.dns_port != RESOLVER_PORT else []
        udp = [endpoint._replace(type=socket.SOCK_DGRAM) for endpoint in dns]
        LISTENERS.bind_early([*http_endpoints(node), *https_endpoints(node), *dns, *udp])
