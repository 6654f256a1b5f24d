"""The cluster of the local app, and the interface that it shares with external services."""

import socket
from collections.abc import Mapping
from typing import Protocol

from proxy.clusters.app_channel import AppChannel
from proxy.clusters.loopback_fallback import LoopbackFallback
from proxy.clusters.remote_source import RemoteSource
from proxy.config.configuration import Configuration
from proxy.net.poller import Poller
from proxy.net.reachable import accepts_connections, probe_port
from proxy.net.tasks import Tasks
from proxy.net.tcp import SocketSource, TcpTransport, numeric_address
from raftstate.lookups import resolve
from raftstate.model.proxy.sidecar import ProbeResult, SidecarSelf
from raftstate.model.values.address import LOOPBACK
lazy from proxy.net.namespace import NamespaceLink

_APP_DOWN = "app-down"


class ServiceCluster(Protocol):
    """The destination of calls admitted from the mesh."""

    @property
    def in_mesh(self) -> bool:
        """Whether the service is part of the mesh, and so may learn its callers' identities."""

    def unavailable(self) -> str:
        """Return the reason why the service cannot accept calls; empty if it can."""

    def connect(self, channel: AppChannel) -> None:
        """Start connecting; ``channel`` gets the outcome."""

    async def probe(self) -> None:
        """Check that the service accepts connections. Raises OSError with the reason if not."""

    def diagnose(self, responses: Mapping[tuple[str, int, str], int]) -> str:
        """Return the likely misconfiguration, given one caller's responses by method, status and origin."""


class LocalAppCluster:
    """The app next to this sidecar, at the address in its registration."""

    def __init__(
        self,
        config: Configuration,
        poller: Poller,
        tasks: Tasks,
        port: int = 0,
        namespace: NamespaceLink | None = None,
    ) -> None:
        """``port``: overrides the registered port. ``namespace``: the app's network, if it is not the sidecar's."""
        self._namespace = namespace
        self._source: SocketSource | None = None
        self._source_for: SidecarSelf | None = None
        """The configuration for which ``_source`` was chosen."""
        self._fallback = LoopbackFallback()
        self.in_mesh = True
        self._config, self._poller, self._tasks, self._port = config, poller, tasks, port

    def _address(self) -> tuple[str, int]:
        """Return the app's host and port. Raises ConnectionRefusedError if it has none."""
        me = self._config.self
        if me is None or not (self._port or me.local_port):
            raise ConnectionRefusedError("no app is registered")
        port = self._port or me.local_port
        return _app_host(self._config, port, self._namespace, self._fallback), port

    def unavailable(self) -> str:
        """Return a reason if the app is registered without a port."""
        me = self._config.self
        return f"{me.service_id} accepts no calls (registered with port 0)" if me and not me.local_port else ""

    def connect(self, channel: AppChannel) -> None:
        """Start connecting; ``channel`` gets the outcome."""
        transport = channel.transport = TcpTransport(self._poller, channel)
        try:
            host, port = self._address()
        except OSError as error:
            transport.cannot_connect(error)
            return
        if self._config.self is not self._source_for:
            self._source_for = self._config.self
            self._source = self._new_source(port)
        address = numeric_address(host, port)
        if address is not None:
            transport.connect((address,), self._source)
        else:
            self._tasks.spawn(_resolve_and_connect(transport, host, port, self._source))

    def _new_source(self, port: int) -> SocketSource | None:
        me = self._config.self
        namespace = self._namespace
        if me is not None and me.remote_source and (namespace is not None or me.has_app_on_loopback):
            return RemoteSource(me, port, namespace).tcp_socket
        return namespace.tcp_socket if namespace is not None else None

    async def probe(self) -> None:
        """Check that the app accepts connections, without it seeing the probe. Raises OSError."""
        await probe_port(*self._address(), self._namespace.new_socket if self._namespace else socket.socket)

    def diagnose(self, responses: Mapping[tuple[str, int, str], int]) -> str:
        """Return an empty string: the proxy rewrites no host and originates no TLS, so neither can be at fault."""
        return ""


def _app_host(config: Configuration, port: int, namespace: NamespaceLink | None, fallback: LoopbackFallback) -> str:
    host = (config.self.local_address if config.self is not None else "") or LOOPBACK
    if port in config.loopback_ports:
        return fallback.host(host, port)
    return host if namespace is None else namespace.app_host(host, port)


async def probe_app(config: Configuration, namespace: NamespaceLink | None) -> ProbeResult:
    """Test whether the app listens on any of its ports; see `ProbeRequest.app`.

    One that may serve on unlisted ports counts as started.
    """
    me = config.self
    if me is None:
        return ProbeResult(_APP_DOWN, "the sidecar has no configuration yet")
    ports = {me.local_port, *(item.port for item in me.ports)} - {0}
    if not ports or me.other_ports_protocol:
        return ProbeResult(text="the application's ports are not known")
    fallback = LoopbackFallback()
    addresses = [(_app_host(config, port, namespace, fallback), port) for port in ports]
    is_listening = await accepts_connections(addresses, namespace.new_socket if namespace else socket.socket)
    if is_listening is None:
        return ProbeResult(_APP_DOWN, "the connection was neither accepted nor refused")
    return ProbeResult("" if is_listening else _APP_DOWN)


async def _resolve_and_connect(transport: TcpTransport, host: str, port: int, source: SocketSource | None) -> None:
    try:
        addresses = await resolve(host, port)
    except OSError as error:
        transport.cannot_connect(error)
    else:
        transport.connect(addresses, source)
