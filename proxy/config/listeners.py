"""Listener specs, derived from the configuration stream.

On the wire, a sidecar's upstream, a gateway's listener and a mirror target are all a :class:`SidecarUpstream`. This
module tells them apart once, when an update arrives. Pure.
"""

import ipaddress
from collections.abc import Iterable

import msgspec

from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.sidecar import ListenerTls, SidecarUpstream
from raftstate.model.rows.acme import AcmeChallenge
from raftstate.model.values.address import LOOPBACK, is_ip


class LocalListenerSpec(msgspec.Struct, frozen=True):
    """A loopback listener through which the local app calls an upstream. It has the name of that upstream."""

    name: str
    host: str
    port: int
    """0 selects any free port."""


class IngressListenerSpec(msgspec.Struct, frozen=True):
    """A gateway listener for clients outside the mesh. Its routes are those of the upstream of the same name."""

    name: str
    host: str
    port: int
    http: bool
    tls: ListenerTls | None
    """None for plaintext."""
    challenges: tuple[AcmeChallenge, ...]
    """Pending ACME challenges."""
    hostname: str = ""
    """Selects the listener among those on its port; empty matches all."""
    passthrough: bool = False
    accepts_proxy_protocol: bool = False
    also_ipv6: bool = False


class Ipv6SocketSpec(msgspec.Struct, frozen=True):
    """The IPv6-only second socket of a gateway port. The port still serves IPv4 if this one cannot be bound."""

    name: str
    port: int
    host: str = "::"


def ipv6_socket_name(listener: str) -> str:
    """Return the name of a listener's IPv6 socket. Listener names contain no slash."""
    return f"{listener}/ipv6"


ListenerSpec = LocalListenerSpec | IngressListenerSpec | Ipv6SocketSpec


class ListenerSpecs(msgspec.Struct, frozen=True):
    """A proxy's local and ingress listeners, and its mirror targets."""

    local: list[LocalListenerSpec] = msgspec.field(default_factory=list)
    ingress: list[IngressListenerSpec] = msgspec.field(default_factory=list)
    mirror_targets: dict[str, str] = msgspec.field(default_factory=dict)
    """By service, the names of the upstreams that have no listener and only receive mirrored requests."""

    def ingress_by_port(self) -> dict[int, list[IngressListenerSpec]]:
        """Return the ingress listeners that share each port."""
        by_port: dict[int, list[IngressListenerSpec]] = {}
        for spec in self.ingress:
            by_port.setdefault(spec.port, []).append(spec)
        return by_port

    def sockets(self) -> list[ListenerSpec]:
        """Return one listener for each socket. A shared port has the name of its first listener."""
        ports = [specs[0] for specs in self.ingress_by_port().values()]
        ipv6 = [Ipv6SocketSpec(ipv6_socket_name(port.name), port.port) for port in ports if port.also_ipv6]
        return [*self.local, *ports, *ipv6]


def listener_specs(upstreams: Iterable[SidecarUpstream]) -> ListenerSpecs:
    """Return the listeners and mirror targets that the ``upstreams`` section describes."""
    specs = ListenerSpecs()
    for upstream in upstreams:
        name, host, port = upstream.name, _bind_host(upstream.bind_address), upstream.bind_port
        if upstream.mirror_only:
            specs.mirror_targets.setdefault(upstream.service, name)
        elif (gateway := upstream.listener) is not None:
            http = upstream.protocol in HTTP_PROTOCOLS
            specs.ingress.append(
                IngressListenerSpec(
                    name,
                    host,
                    port,
                    http,
                    gateway.tls,
                    gateway.challenges,
                    gateway.hostname,
                    gateway.tls_passthrough,
                    gateway.accept_proxy_protocol,
                    gateway.also_ipv6,
                )
            )
        elif not (upstream.on_demand or upstream.authorizes):
            specs.local.append(LocalListenerSpec(name, host, port))
    return specs


def _bind_host(address: str) -> str:
    """Return a bind address in the form that ``getsockname`` reports."""
    if address in ("", "localhost"):
        return LOOPBACK
    return str(ipaddress.ip_address(address)) if is_ip(address) else address
