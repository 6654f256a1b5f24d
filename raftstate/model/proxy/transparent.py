"""Transparent proxy: virtual addresses, and the settings with which a sidecar routes intercepted connections."""

import hashlib
import re
from collections.abc import Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from itertools import count
from typing import ClassVar

from raftstate.model.values.address import host_port
from raftstate.model.values.clusters import split_qualified_name
from raftstate.model.wire import Row, Wire

DIRECT, TRANSPARENT = "direct", "transparent"
MODES = (DIRECT, TRANSPARENT)
"""The values of a proxy's ``Mode``."""
DEFAULT_OUTBOUND_PORT = 15001
DNS_PORT_KEY = "transparent_dns_port"
"""The key in a proxy's ``Config`` for the loopback port of the sidecar's DNS resolver."""
VIRTUAL_V4 = IPv4Network("240.0.0.0/4")
VIRTUAL_V6 = IPv6Network("fd6c:6963:746f::/96")
"""A service's IPv6 address has its IPv4 address in the low 32 bits."""
PLACEHOLDER_V4 = IPv4Address("192.0.0.8")
PLACEHOLDER_V6 = IPv6Address("fd6c:6963:746e::1")
"""The sidecar's addresses in an app's namespace. The first is the dummy address of RFC 7600.

With only loopback addresses, ``getaddrinfo`` with AI_ADDRCONFIG would find nothing.
"""
TAGGED_ADDRESS = "consul-virtual"
REGISTERED_ADDRESS = "virtual"
"""The tag under which an instance registers one more address for its service."""
AMBIGUOUS = "(ambiguous)"
"""Stands for the instance at an address that several claim. No instance has this ID, so calls to it fail."""
CLUSTER_IP = "cluster-ip="
"""With an address and a port, this stands for the instances of a `ClusterIpRoute` in :func:`upstream_name`."""
NAMESPACE_NOTE = "Started with "
"""In the notes of a sidecar's stream check, this precedes the flags that put its app in a network namespace."""
NOT_ATTACHED = "the sidecar is not attached to "
"""The prefix of that check's output while the container or namespace does not exist."""
DIALED_WITHOUT_SIDECAR = "was dialed directly, and has no sidecar"
"""Ends the error of an upstream for one instance."""
ON_DEMAND_MAX = 1000
"""The maximum number of on-demand upstreams of one sidecar."""
_SUFFIX = ".virtual"
_UPSTREAM = re.compile(r"(.*?)\.virtual(?::([a-z0-9_-]+))?(?:/(.*))?", re.DOTALL)


def ipv6_of(address: str) -> str:
    """Return the IPv6 equivalent of a virtual IPv4 address."""
    return str(IPv6Address(int(VIRTUAL_V6.network_address) | int(IPv4Address(address))))


def is_virtual(packed: bytes) -> bool:
    """Whether a packed address is in `VIRTUAL_V4`."""
    return len(packed) == 4 and packed[0] >= 240


def upstream_name(service: str, instance: str = "", port: str = "") -> str:
    """Return the name of the on-demand upstream for a service, or for one instance that is dialed directly.

    ``port`` is the name of a port, instead of the default one.
    """
    return service + _SUFFIX + (port and f":{port}") + (instance and f"/{instance}")


def parse_upstream_name(name: str) -> tuple[str, str]:
    """Return the service and instance in the result of :func:`upstream_name`."""
    match = _UPSTREAM.fullmatch(name)
    return (match[1], match[3] or "") if match else (name, "")


def port_of_upstream(name: str) -> str:
    """Return the port in the result of :func:`upstream_name`."""
    match = _UPSTREAM.fullmatch(name)
    return match[2] or "" if match else ""


def instance_on_node(instance: str, node: str) -> str:
    """Return a name for an instance in :func:`upstream_name` that is unique. An ID is unique only on its node."""
    return f"{instance}@{node}"


def candidate_addresses(key: str) -> Iterator[str]:
    """Yield the virtual addresses for a service's name in lower case. It gets the first one that is free."""
    for attempt in count():
        digest = hashlib.blake2b(f"{attempt} {key}".encode(), digest_size=4).digest()
        number = int.from_bytes(digest) | int(VIRTUAL_V4.network_address)
        if number >> 24 != 255 and number & 255 not in (0, 255):  # these look like broadcast addresses
            yield str(IPv4Address(number))


def alias_address(upstream: str) -> str:
    """Return an on-demand upstream's *alias*: a virtual address that only the sidecars that resolve it know."""
    return next(candidate_addresses(f"alias {upstream}"))


def extra_address_problem(text: str) -> str:
    """Return why a service cannot have this manual or registered address, or ``""``."""
    try:
        address = ip_address(text)
    except ValueError:
        return "is not a valid IP"
    if address in VIRTUAL_V4 or address in VIRTUAL_V6:
        return "is in the range that is assigned automatically"
    if address.is_loopback or address.is_unspecified or address.is_multicast or "%" in text:
        return "must be a unicast address other than loopback"
    return ""


class DirectInstance(Wire, frozen=True, omit_defaults=True):
    """The address and port at which an instance is dialed directly."""

    id: str
    address: str
    port: int
    port_name: str = ""
    """Empty for the default port."""


class ClusterIpRoute(Wire, frozen=True, omit_defaults=True):
    """One port of a Kubernetes Service's ClusterIP, and the only instances that calls to it may reach."""

    cluster: str
    """The Kubernetes cluster whose catalog sync maintains it."""
    address: str
    port: int
    port_name: str = ""
    """The instances' port that gets the calls; empty for the default port."""
    instances: tuple[str, ...] = ()
    """Their IDs. Without any, calls are refused."""
    namespace: str = ""
    """Set if the servers derive the route. The query ``kubernetes.endpoints`` then has its instances and ports."""
    is_pod: bool = False
    """Whether such a route is for a pod's own address."""
    mesh_name: str = ""
    """Otherwise: the mesh name of its Service, unless another service has that name."""
    chain_port: str | None = None
    """Set if calls follow the discovery chain of ``mesh_name``: the Service's port, or ``""`` for its first one."""

    field_levels: ClassVar[Mapping[str, int]] = {"namespace": 4, "is_pod": 4, "mesh_name": 5, "chain_port": 5}

    def upstream(self, service: str) -> str:
        """Return the name of its on-demand upstream."""
        return upstream_name(service, CLUSTER_IP + host_port(self.address, self.port), self.port_name)


class PodAddress(Wire, frozen=True, omit_defaults=True):
    """An injected pod's address. Calls to it use the mesh at every port, also at those without a `ClusterIpRoute`."""

    address: str
    excluded_ports: tuple[tuple[int, int], ...] = ()
    """The ranges of ports that bypass its sidecar."""


class MeshService(Row, frozen=True, omit_defaults=True):
    """A service that can be called through the mesh, and the addresses that lead to it."""

    name: str
    address: str
    """The virtual IPv4 address."""
    manual_addresses: tuple[str, ...] = ()
    """More addresses, assigned by an operator. The query adds the ``registered_addresses`` that are undisputed."""
    outside_mesh: bool = False
    """The service has only instances without sidecars, so ``NAME.service.consul`` must still resolve to them."""
    hosts: tuple[str, ...] = ()
    """With ``port``: the ``Destination`` of an external service."""
    port: int = 0
    dialed_directly: bool = False
    instances: tuple[DirectInstance, ...] = ()
    """With ``dialed_directly``: its instances. They are not stored; the query adds them."""
    imported: bool = False
    """Whether a peer exports the service. ``name`` is then ``SERVICE@PEER.peer``; such rows are not stored either."""
    had_sidecars: bool = False
    """The service has had a sidecar since its first instance was registered, so it stays in the mesh without one."""
    registered_addresses: tuple[str, ...] = ()
    """The addresses that its instances and sidecars have under the tag `REGISTERED_ADDRESS`."""
    ambiguous_addresses: tuple[str, ...] = ()
    """Those of them that another service has registered too. They are not stored; the query adds them."""
    registered_direct: bool = False
    """A sidecar is registered with ``DialedDirectly``, or one was when the last sidecar stopped."""
    ports: tuple[str, ...] = ()
    """The names of its ports. Each has an alias, for ``PORT.NAME.virtual``."""
    instance_ports: tuple[DirectInstance, ...] = ()
    """Like ``instances``, for their other ports."""
    routes: tuple[ClusterIpRoute, ...] = ()
    """The ClusterIPs that lead to some of its instances."""
    pods: tuple[PodAddress, ...] = ()
    """They are not stored; the query adds them."""

    @property
    def direct(self) -> tuple[DirectInstance, ...]:
        """All addresses and ports at which its instances are dialed directly."""
        return *self.instances, *self.instance_ports

    @property
    def service(self) -> str:
        """The name without the peer, which ACL rules apply to."""
        return split_qualified_name(self.name)[0] if self.imported else self.name

    @property
    def key(self) -> str:
        """The name in lower case, because the catalog ignores case."""
        return self.name.lower()


def named_virtual_address(services: Mapping[str, MeshService], key: str) -> tuple[MeshService | None, str]:
    """Return the service and the address for ``NAME.virtual`` or ``PORT.NAME.virtual``. A service's name wins."""
    if (service := services.get(key)) is not None:
        return service, service.address
    port, _, key = key.partition(".")
    if (service := services.get(key)) is not None and port in service.ports:
        return service, alias_address(upstream_name(service.name, port=port))
    return None, ""


def restriction(name: str, port: int = 0) -> str:
    """Return the digest of a service's key, a hostname or an IP address, for `TransparentConfig.restricted`."""
    return hashlib.blake2b(f"{name} {port}".encode(errors="replace"), digest_size=8).hexdigest()


class TransparentConfig(Wire, frozen=True, omit_defaults=True):
    """The section of a sidecar's configuration that routes intercepted connections."""

    outbound_port: int = 0
    """0 if the proxy is in direct mode."""
    dns_port: int = 0
    """The loopback port of the sidecar's resolver; 0 for none."""
    mesh_destinations_only: bool = False
    services: tuple[MeshService, ...] = ()
    """The services that the sidecar's ACL token may read."""
    domains: tuple[str, ...] = ()
    """The DNS domains of the mesh."""
    agent_dns: tuple[str, int] | None = None
    agent_ports: tuple[int, ...] = ()
    """The ports of the agent's APIs, which connections that leave the mesh must not reach."""
    agent_on_loopback: bool = False
    """Whether those ports are open only on loopback, so that other programs may use them on other addresses."""
    restricted: tuple[str, ...] = ()
    """Digests of the names and addresses of the services that the token may not read, which it must not list."""
    restricted_ports: tuple[int, ...] = ()
    """The ports of the hostnames among them."""
    preloads: bool = False
    """Whether the agent also sends on-demand upstreams that the sidecar has not asked for, to keep in reserve."""


class DnsMessage(Wire, frozen=True, omit_defaults=True):
    """A query that a sidecar's resolver sends to its agent over HTTP, or the response."""

    message: bytes = b""
    datagram: bool = False
    """Whether the response must fit into a UDP datagram."""
    upstreams: tuple[str, ...] | None = None
    """In a response: the upstreams whose aliases it may contain. None if the agent has not used aliases."""


class EgressCounts(Wire, frozen=True, omit_defaults=True):
    """An app's connections to one destination outside the mesh, since its sidecar started."""

    host: str
    """A hostname, or an IP address if no name is known. Empty for all destinations beyond `EGRESS_MAX`."""
    port: int
    connections: int = 0
    """Connections that were passed through."""
    failed: int = 0
    """Those of them that could not be established."""
    blocked: int = 0
    active: int = 0
    last_connection: float = 0.0
    """Seconds since the epoch."""
    last_blocked: float = 0.0
    blocked_by: str = ""
    """The reason code of the last blocked connection."""


EGRESS_MAX = 256
"""The maximum number of destinations that one sidecar reports."""
MESH_ONLY, LOCAL_HOST, UNKNOWN_ADDRESS, NO_UPSTREAM = "mesh-only", "local-host", "unknown-address", "no-upstream"
UNREADABLE, UNDECLARED_PORT = "unreadable", "undeclared-port"
BLOCK_REASONS = {
    UNREADABLE: "the destination belongs to a service that the sidecar's ACL token may not read",
    MESH_ONLY: "MeshDestinationsOnly allows no destinations outside the mesh",
    LOCAL_HOST: "the host's loopback addresses and the agent's API cannot be reached through the sidecar",
    UNKNOWN_ADDRESS: "no service that the sidecar's ACL token may read has this virtual address",
    NO_UPSTREAM: "the agent did not configure the upstream in time",
    UNDECLARED_PORT: "the service declares its ports, and none has this number",
}
"""The values of `EgressCounts.blocked_by`, with their descriptions."""


def merged_egress(items: tuple[EgressCounts, ...]) -> tuple[EgressCounts, ...]:
    """Sum the counts of each destination."""
    merged: dict[tuple[str, int], EgressCounts] = {}
    for item in items:
        key = item.host, item.port
        if key not in merged and len(merged) >= EGRESS_MAX:
            key = "", 0
        old = merged.get(key) or EgressCounts(*key)
        merged[key] = EgressCounts(
            *key,
            old.connections + item.connections,
            old.failed + item.failed,
            old.blocked + item.blocked,
            old.active + item.active,
            max(old.last_connection, item.last_connection),
            max(old.last_blocked, item.last_blocked),
            item.blocked_by if item.last_blocked >= old.last_blocked else old.blocked_by,
        )
    return tuple(merged.values())
