"""Automatic port selection for a sidecar. The result must not depend on the order in which sidecars start.

A restarted sidecar reuses its upstream ports. While it is stopped, the application may still call them, so the other
sidecars of its agent, or of its local cluster, skip them when they choose a port. The ports are released when you
deregister the instance, or when its job exits with 0. You can still assign such a port to another upstream
explicitly. That sidecar then prints a warning.
"""

import errno
import socket
from collections.abc import Iterable, Iterator, Mapping
from itertools import product
from typing import Any, override

import msgspec

from node.host.service_manager import remove_stored_socket, store_socket
from node.processes.sidecar.errors import SidecarError
from node.processes.sidecar.startup import Startup
from node.processes.sidecar.upstreams import UpstreamSpec
from proxy.errors import PortUnavailable
from proxy.listeners.socket_store import SocketStore
from proxy.logs.console import note
from proxy.logs.sidecar_logs import label
from raftstate.model.proxy.local_sidecars import PortClaim
from raftstate.model.rows.catalog import Upstream

# Kinds of sockets, as the proxy names them. ``public`` is the inbound mTLS listener, as in Consul.
PUBLIC = "public"
UPSTREAM = "upstream"

PORT_RANGE = 1000


class PortChoice(msgspec.Struct, frozen=True):
    """Which ports to try for a listener whose port is not specified."""

    reserved: frozenset[int] = frozenset()
    """Ports that are registered for other services."""
    previous: Mapping[tuple[str, str], int] = msgspec.field(default_factory=dict)
    """The ports that the sidecar had before, by socket kind and name. The app may still be using them."""
    ephemeral_public: bool = False
    """Whether the kernel may choose the mesh port because nothing connects to it, as on an ingress gateway."""

    def candidates(self, kind: str, name: str, first: int) -> Iterator[int]:
        """Yield the ports to try, in order; 0 lets the kernel choose."""
        if kind == PUBLIC and self.ephemeral_public:
            yield 0
            return
        if (previous_port := self.previous.get((kind, name))) and previous_port not in self.reserved:
            yield previous_port
        avoided = self.reserved | set(self.previous.values())
        yield from (port for port in range(first, first + PORT_RANGE) if port not in avoided)

    def warn_if_moved(self, kind: str, name: str, port: int) -> None:
        """Print a warning if an upstream did not get its previous port."""
        if kind == UPSTREAM and (previous_port := self.previous.get((kind, name))) and previous_port != port:
            note(
                f"{label()}Upstream {name} moved to port {port}, because its previous port {previous_port} is taken "
                "and may now reach another service. Restart the app with the new port, or set a fixed LocalBindPort"
            )


def sidecar_ports(startup: Startup, row: Mapping[str, Any] | None, upstreams: Iterable[UpstreamSpec]) -> PortChoice:
    """Return the choice for a sidecar: the ports of its registration ``row``, or else those of its last run."""
    names = {spec.name for spec in upstreams}
    last_run = {(UPSTREAM, name): port for name, port in startup.upstream_ports.items() if name in names}
    return PortChoice(startup.reserved_ports, last_run | registered_ports(row))


def require_unclaimed(startup: Startup, wanted: Iterable[PortClaim], *, strict: bool) -> None:
    """Raise UserFacingError if another instance owns one of these ports.

    Unless ``strict``, a sidecar may use the port of one that is down if no app's calls would be misdirected.
    """
    for claim, owner in product(wanted, startup.claimed_ports):
        if owner.stands_in_for(claim):
            continue
        if owner.overlaps(claim) if strict else startup.is_local and owner.excludes(claim):
            raise SidecarError(f"{owner.conflict}. Choose another port, or deregister that instance")


def warn_of_held_ports(startup: Startup, wanted: Iterable[PortClaim]) -> None:
    """Print a warning for each fixed upstream port that another instance's app may still call."""
    for claim in wanted:
        if startup.is_local and claim.port in startup.held_ports:
            note(
                f"{label()}Upstream {claim.upstream} takes port {claim.port} from another instance's stopped "
                "sidecar. If that app still runs, its calls now reach this upstream. Stop it, or choose another port"
            )


def upstream_claim(
    registration: Mapping[str, Any], instance: str, service: str, *, is_job: bool = False
) -> PortClaim:
    """Return the claim of an upstream that is given in registration format."""
    fields = {key: value for key, value in registration.items() if value}
    if isinstance(fields.get("DestinationPort"), str):
        fields["DestinationPortName"] = fields.pop("DestinationPort")
    return PortClaim.for_upstream(msgspec.convert(fields, Upstream), instance, service, is_job=is_job)


def standby_ports(startup: Startup, wanted: Iterable[PortClaim]) -> frozenset[int]:
    """Return the wanted ports on which the sidecar of another instance serves the same calls."""
    siblings = startup.sibling_ports if startup.is_local else ()
    return frozenset(claim.port for claim, sibling in product(wanted, siblings) if sibling.stands_in_for(claim))


def registered_ports(row: Mapping[str, Any] | None) -> dict[tuple[str, str], int]:
    """Return the ports in a sidecar's registration, for :attr:`PortChoice.previous`."""
    if row is None:
        return {}
    ports = {(PUBLIC, ""): int(row.get("Port") or 0)}
    for item in (row.get("Proxy") or {}).get("Upstreams") or ():
        ports[UPSTREAM, item.get("UpstreamName") or item.get("DestinationName")] = int(item.get("LocalBindPort") or 0)
    return ports


class AutoPortSockets(SocketStore):
    """Listening sockets whose automatic ports follow a :class:`PortChoice`."""

    def __init__(
        self, inherited_sockets: Mapping[str, socket.socket], choice: PortChoice, *, prefix: str = ""
    ) -> None:
        """``inherited_sockets`` holds the sockets inherited from the previous process.

        ``prefix`` distinguishes this sidecar's names in the service manager's store from those of other sidecars.
        """
        super().__init__(
            inherited_sockets,
            lambda name, sock: store_socket(prefix + name, sock),
            lambda name: remove_stored_socket(prefix + name),
        )
        self._choice = choice

    @override
    def bind(
        self, kind: str, name: str, host: str, port: int, first: int = 0, *, shared: bool = False
    ) -> socket.socket:
        """See :meth:`SocketStore.bind`."""
        if port or not first:
            return super().bind(kind, name, host, port, first, shared=shared)
        if (inherited := self.take_inherited(kind, name, host, 0)) is not None:
            return inherited
        for candidate in self._choice.candidates(kind, name, first):
            try:
                sock = super().bind(kind, name, host, candidate)
            except PortUnavailable as error:
                if not _is_in_use(error):
                    raise
            else:
                self._choice.warn_if_moved(kind, name, candidate)
                return sock
        raise PortUnavailable(f"no free port from {first} to {first + PORT_RANGE - 1} on {host}")


def _is_in_use(error: PortUnavailable) -> bool:
    return isinstance(cause := error.__cause__, OSError) and cause.errno in (errno.EADDRINUSE, errno.EACCES)
