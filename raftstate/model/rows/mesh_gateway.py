"""Mesh gateways: their catalog summary, their routing table, and the server names (SNI) that they route by.

A call through gateways has the SNI ``<route>.<cluster>.gw.<caller name>``. ``<cluster>`` is the destination's
cluster, and ``<route>`` is one of its instances or a service. Both are hashes, so that they fit a DNS label and are
not exposed on the wire. The SNI only selects the next hop: the two sidecars authenticate each other end to end.
"""

from collections.abc import Mapping
from typing import NamedTuple

from raftstate.model.values.caller_name import hashed_label
from raftstate.model.wire import Wire

NONE, LOCAL, REMOTE = "none", "local", "remote"
GATEWAY_MODES = (NONE, LOCAL, REMOTE)
"""Whether a call to another cluster goes to the instance, to a gateway of ours, or to a gateway of that cluster."""
DEFAULT_PORT = 8443
CONTROL_ROUTE = "control"
"""The route of a control connection from a gateway behind NAT. It cannot collide with a hash."""
IDENTIFY_ROUTE = "identify"
"""The route on which a gateway only presents its certificate."""
SERVERS_ROUTE = "servers"
"""The route of a peering link between servers."""
GATEWAYS_MAX = 64
"""The maximum number of a cluster's gateways that are used."""
_MARKER = "gw"

HostPort = tuple[str, int]


class MeshGatewayConfig(Wire, frozen=True, omit_defaults=True):
    """Consul's ``MeshGateway`` block."""

    mode: str = ""


class RegisteredModes(NamedTuple):
    """The ``MeshGateway.Mode`` settings in a sidecar's registration."""

    proxy: str = ""
    upstreams: Mapping[str, str] = {}
    """By upstream label."""


class MeshGateway(Wire, frozen=True):
    """One registered mesh gateway."""

    node: str
    service: str
    id: str
    lan: HostPort
    """Where its own cluster reaches it."""
    wan: HostPort
    """Where other clusters reach it."""
    healthy: bool = True


class GatewayPath(Wire, frozen=True):
    """How a sidecar reaches the instances of another cluster."""

    mode: str
    """``local`` or ``remote``."""
    cluster_label: str
    addresses: tuple[HostPort, ...] = ()
    """The gateways to which the sidecar connects."""
    beyond: tuple[HostPort, ...] = ()
    """In ``local`` mode: the remote gateways to which those relay. Sessions are reopened when one of them leaves."""
    problem: str = ""
    """Why the path is probably down, according to health checks and the link. Calls may still succeed."""


class GatewayCluster(Wire, frozen=True):
    """A federated datacenter or a peer, as a mesh gateway sees it."""

    cluster: str
    label: str
    dialable: bool = True
    """Whether we can connect to its gateways. If not, they hold control connections to ours."""
    dials_us: bool = True
    """Whether it can connect to our gateways. If not, ours hold control connections to its gateways."""
    gateways: tuple[MeshGateway, ...] | None = None
    """None while they are not known; a running gateway then keeps those that it has."""


class Route(Wire, frozen=True):
    """The sidecars to which a gateway relays connections for one instance, service or subset."""

    service: str
    addresses: tuple[HostPort, ...]


class RoutedName(NamedTuple):
    """The part of an SNI that gateways route by."""

    route: str
    cluster_label: str

    def server_name(self, caller_name: str = "lictor") -> str:
        """Return the SNI. It ends with the caller's name, by which a destination Envoy groups connections."""
        return f"{self.route}.{self.cluster_label}.{_MARKER}.{caller_name}"

    @classmethod
    def parse(cls, server_name: str) -> RoutedName | None:
        """Return the route in an SNI; None if it is not meant for a mesh gateway."""
        labels = server_name.split(".", 3)
        return cls(labels[0], labels[1]) if len(labels) == 4 and labels[2] == _MARKER else None


def cluster_label(trust_domain: str, datacenter: str) -> str:
    """Return the label of a cluster. Unlike the name of a peering, it is the same on both sides."""
    return hashed_label("cluster", trust_domain.lower(), datacenter.lower())


def instance_route(node: str, service: str, instance: str) -> str:
    """Return the route to one proxy, by the service and instance in its certificate."""
    return hashed_label("instance", node, service, instance)


def service_route(service: str, subset_filter: str = "", *, only_passing: bool = False) -> str:
    """Return the route to any healthy instance of a service or subset. Envoy callers use it."""
    return hashed_label("service", service.lower(), subset_filter, "passing" if only_passing else "")


def servers_route(label: str) -> str:
    """Return the key of the route to the servers of a cluster, which may be the gateway's own."""
    return f"{SERVERS_ROUTE}.{label}"


def usable(gateways: tuple[MeshGateway, ...]) -> tuple[MeshGateway, ...]:
    """Return the healthy gateways; all of them if none is, because a failed check must not cut off a cluster."""
    return tuple(gateway for gateway in gateways if gateway.healthy) or gateways
