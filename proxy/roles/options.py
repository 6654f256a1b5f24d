"""The command-line options of a proxy, and the ports that it binds for them."""

import errno
import importlib
import logging
import socket
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

from proxy.clusters.external.forward_proxy import ForwardProxy
from proxy.errors import PortUnavailable
from proxy.identity.ticket_keys import TicketSecret
from proxy.listeners.socket_store import SocketStore
from proxy.listeners.sockets import FIRST_ADMIN_PORT
from proxy.net.memory_budget import BUFFER_BYTES
from proxy.telemetry.otlp_headers import Headers
from raftstate.model.values.address import LOOPBACK
lazy from proxy.telemetry.admin import AdminTarget

if TYPE_CHECKING:
    from proxy.telemetry.admin import AdminServer
log = logging.getLogger("lictor.proxy")

OFF = -1


@dataclass(frozen=True)
class SidecarOptions:
    """Options that do not depend on the agent."""

    public_host: str = "127.0.0.1"
    """The address of the mesh (mTLS) listener, which Consul calls the public listener."""
    public_port: int = 0
    """The port of the mesh listener; 0 selects the first free port from 20000."""
    upstreams: tuple[tuple[str, str, int], ...] = ()
    """(name, host, port) to bind for each upstream; port 0 selects the first free one from 21000."""
    admin_port: int = OFF
    """The admin endpoint's port, on loopback. -1 disables it, and 0 selects the first free port from 19000."""
    metrics_address: tuple[str, int] | None = None
    """An address that serves only ``/metrics``, for other hosts; if None, only the admin endpoint serves metrics."""
    worker: int = 0
    """The index of this worker process."""
    shared: bool = False
    """Whether this is one of several worker processes that listen on the same ports."""
    access_log: str = ""
    """File for one line of JSON per call, or ``-`` for standard output. Empty leaves it to ``AccessLogs``."""
    app_has_stdout: bool = False
    """Whether a wrapped command shares standard output. ``AccessLogs`` then uses standard error instead."""
    otlp_endpoint: str = ""
    """URL of an OTLP/HTTP collector to which the spans of traced requests go. Empty disables tracing."""
    otlp_headers: Headers = field(default=(), repr=False)
    """Request headers for the collector, usually a token."""
    otlp_resource: Headers = ()
    """Additional resource attributes for the spans."""
    otlp_sample: float = 0.0
    """The fraction of untraced requests for which a trace is started, 0 to 1."""
    buffer_bytes: int = BUFFER_BYTES
    """Limit of the data held for slow peers and apps, in each worker process."""
    forward_proxy: ForwardProxy | None = None
    """The proxy through which a terminating gateway reaches external services."""
    ticket_secret: TicketSecret = field(default_factory=TicketSecret, repr=False)
    """The secret from which a gateway derives its TLS session ticket keys. All its workers share it."""
    intercepted: bool = False
    """Whether the sockets of transparent mode are passed to ``intercept``, so that the sidecar binds none itself."""
    mesh_gateway_addresses: tuple[tuple[str, int], ...] = ()
    """The addresses on which a mesh gateway listens."""
    namespace_fd: int = -1
    """The control socket of the keeper of the app's network namespace; -1 if the app shares the sidecar's network."""
    standby_ports: frozenset[int] = frozenset()
    """The upstream ports that may be in use; see `proxy.listeners.standby`."""


class BoundPorts(msgspec.Struct, frozen=True):
    """The ports that :meth:`Proxy.bind` has bound."""

    public_port: int
    upstreams: dict[str, int] = msgspec.field(default_factory=dict)
    admin_port: int = 0
    """0 without an admin endpoint."""


def bind_admin(options: SidecarOptions, sidecar: AdminTarget, sockets: SocketStore) -> AdminServer | None:
    """Bind the admin and metrics endpoints, if they are enabled. Raises :class:`PortUnavailable`."""
    if options.admin_port == OFF and options.metrics_address is None:
        return None
    importlib.import_module("proxy.net.light_aiohttp")  # aiohttp is slow to import, and few sidecars need it
    from proxy.telemetry.admin import AdminServer

    admin = None
    metrics = None
    if options.admin_port != OFF:
        admin = sockets.bind("admin", "", LOOPBACK, options.admin_port, FIRST_ADMIN_PORT)
        sockets.keep("admin", {"": admin})
    try:
        if options.metrics_address is not None:
            metrics = _bind_metrics(sockets, *options.metrics_address)
    except PortUnavailable:
        if admin is not None:
            admin.close()
        raise
    return AdminServer(admin, metrics, sidecar)


def _bind_metrics(sockets: SocketStore, host: str, port: int) -> socket.socket:
    """Bind the metrics port, or the next free one, because a host's sidecars may share their options."""
    substitute = f"after {port}"
    sock = sockets.take_inherited("metrics", substitute, host, 0)
    try:
        sock = sock or sockets.bind("metrics", "", host, port)
    except PortUnavailable as error:
        if getattr(error.__cause__, "errno", 0) != errno.EADDRINUSE:
            raise
        sock = sockets.bind("metrics", substitute, host, 0, port + 1)
    bound_port = sock.getsockname()[1]
    if port in (0, bound_port):
        sockets.keep("metrics", {"": sock})
    else:
        log.warning("port %d is in use, so metrics are served on port %d", port, bound_port)
        sockets.keep("metrics", {substitute: sock})
    return sock
