"""The names in the certificates that the node CA signs for the HTTPS API. Pure."""

import ipaddress
from collections.abc import Collection, Iterable

from node.config.reader import is_reserved
from node.config.settings import ANY_ADDRESS, ClusterConfig

SERVERS_LABEL = "consul.service"
LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")
"""Every certificate has these."""


def cluster_dns_names(config: ClusterConfig, label: str) -> list[str]:
    """Return the names under which the cluster's DNS resolves a label such as ``web-1.node``."""
    return [
        f"{label}{datacenter}.{domain}".lower()
        for datacenter in ("", f".{config.datacenter}")
        for domain in filter(None, (config.dns_domain, config.dns.alt_domain))
    ]


def server_names(config: ClusterConfig, node: str, addresses: Iterable[str]) -> list[str]:
    """Return the names that a server's certificate has by default."""
    names = [node.lower(), *cluster_dns_names(config, f"{node}.node")]
    names += cluster_dns_names(config, SERVERS_LABEL)
    names += [_ip(address) or address.lower() for address in addresses if address not in ANY_ADDRESS]
    return [name for name in names if not is_reserved(name)]


def unproven_addresses(addresses: Iterable[str], sources: Iterable[str]) -> set[str]:
    """Return the IP addresses that are neither loopback nor among the ``sources`` from which a node connects.

    What a node advertises is no proof, since it chooses that. It could name another host's, or a load balancer's.
    """
    others = set(map(_ip, addresses)) - set(map(_ip, sources)) - {""}
    return {address for address in others if not ipaddress.ip_address(address).is_loopback}


def client_names(config: ClusterConfig, node: str, addresses: Iterable[str], taken: Collection[str]) -> list[str]:
    """Return the names of a client agent's certificate, without those that are ``taken``, or may be another's.

    An agent chooses its own node name, so it gets no host name outside the cluster's DNS domain.
    """
    names = [*cluster_dns_names(config, f"{node}.node"), *filter(None, map(_ip, addresses))]
    return [name for name in names if not is_reserved(name) and name not in taken]


def _ip(address: str) -> str:
    """Return an IP address in its canonical form; empty for a host name or a wildcard address."""
    try:
        parsed = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return ""
    if isinstance(parsed, ipaddress.IPv6Address):
        parsed = parsed.ipv4_mapped or parsed
    return "" if parsed.is_unspecified else str(parsed)
