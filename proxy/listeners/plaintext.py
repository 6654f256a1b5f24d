"""Permissive mTLS: passes plaintext connections to the app, and counts them by source address.

They arrive at the app's registered ports, if the sidecar can listen there, or at the mesh port through redirection.
Their callers have no identity, so intentions do not apply. In strict mode, the rejected callers are counted.
"""

import asyncio
import logging
import os
import socket
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple, override

import msgspec
from msgspec.structs import replace

from proxy.admission.http import AppHttp
from proxy.admission.service import AppService
from proxy.authz import Decision
from proxy.channels.socket_channel import SocketChannel
from proxy.config.configuration import Configuration
from proxy.errors import PortUnavailable, StreamClosed
from proxy.filters.chain import build_pipeline
from proxy.filters.context import FilterContext
from proxy.http.client import ANONYMOUS
from proxy.http.manager import ConnectionManager
from proxy.http.options import HttpOptions
from proxy.listeners.intercepted import original_destination
from proxy.listeners.other_family import OtherFamilyPort
from proxy.listeners.socket_store import SocketStore
from proxy.net.acceptor import Acceptor
from proxy.net.channel import NO_PEER, Channel, EarlyBuffer, join
from proxy.net.tcp import TcpTransport
from proxy.net.trusted_proxies import normalize_address
from proxy.router.app_client import AppClient
from proxy.telemetry.metrics import Metrics
from raftstate.model.proxy.permissive import PlaintextCallers, PlaintextReport
from raftstate.model.proxy.rejected_callers import RejectedCaller, RejectedCallers
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.values.address import host_port

log = logging.getLogger("lictor.proxy.inbound")

CONNECTIONS_MAX = 10_000
PROBE_TIMEOUT_S = 1.0
_KIND = "plaintext"
_PLAINTEXT = Decision(True, None, "intentions do not apply to plaintext")


class _Route(NamedTuple):
    """Where plaintext callers dial one of the app's ports, and the number at which the app listens."""

    host: str
    port: int
    local_port: int

    @property
    def name(self) -> str:
        return host_port(self.host, self.port)


def _routes(me: SidecarSelf) -> list[_Route]:
    """Return where to listen in the app's place. A wildcard would conflict with an app on the same loopback port."""
    pairs = [(me.plaintext_port, me.local_port)]
    pairs += [(item.plaintext_port, item.port) for item in me.ports if item.name != me.port_name]
    taken = {local for _, local in pairs}
    return [
        _Route(me.listen_address if me.listen_address and port not in taken else me.public_address, port, local)
        for port, local in pairs
        if port
    ]


class _Port(msgspec.Struct):
    """The listening socket for one route."""

    service: AppService
    sock: socket.socket | None = None
    acceptor: Acceptor | None = None
    opening: asyncio.Task[None] | None = None
    note: str = ""
    """Why it is not open."""

    def close(self) -> None:
        if self.opening is not None:
            self.opening.cancel()
        if self.acceptor is not None:
            self.acceptor.close()
        self.opening = self.acceptor = None


class _Connection(SocketChannel):
    """A connection from a plaintext caller."""

    def __init__(self, listener: PlaintextListener, address: str, service: AppService) -> None:
        super().__init__()
        self.listener, self.address, self.service = listener, address, service
        self.is_relayed = False
        """Whether its bytes reach the app without being parsed."""

    @override
    def on_closed(self) -> None:
        self.listener.forget(self)


class PlaintextListener:
    """Accepts plaintext connections while the service is permissive, and closes them when it becomes strict."""

    def __init__(
        self, config: Configuration, service: AppService, sockets: SocketStore, metrics: Metrics, *, shared: bool
    ) -> None:
        """``shared``: whether other processes listen on the same port."""
        self.connections: set[_Connection] = set()
        self._config, self._service, self._sockets, self._metrics = config, service, sockets, metrics
        self._shared = shared
        self._ports: dict[_Route, _Port] = {}
        """The default port comes first. Empty while the service is strict."""
        self._callers = PlaintextCallers()
        self._rejected = RejectedCallers()
        self._http = AppHttp(ConnectionManager(HttpOptions(), memory=service.memory))
        self.service_at: Callable[[int], AppService | None] = lambda port: None
        """Returns the service behind one of the app's other named ports, by its number."""
        self._draining = False
        self._other_family = OtherFamilyPort(service.poller, sockets, self.take_redirected, shared=shared)

    # Configuration

    def update(self) -> None:
        """Open or close ports to match the configuration."""
        config, me = self._config, self._config.self
        routes = _routes(me) if me and config.registered else []
        before, self._ports = self._ports, {}
        for route in routes:
            port = self._ports[route] = before.pop(route) if route in before else _Port(self._service)
            port.service = self.service_at(route.local_port) or self._service
        for port in before.values():
            port.close()
        if before:
            self._keep_sockets()
            self._cut_connections([port.service for port in self._ports.values()])
        for route, port in self._ports.items():
            is_new = port.sock is None and port.opening is None and not self._draining
            if is_new and (inherited := self._sockets.take_inherited(_KIND, route.name, route.host, route.port)):
                self._listen_on(inherited, route, port)
        self.retry()
        if me is not None and routes:
            timeouts = self._service.request_timeout_s, self._service.connect_timeout_s
            self._http.configure(HttpOptions(me.service, response_timeout_s=timeouts[0], dial_timeout_s=timeouts[1]))
            self._http.use_app_address(me)
            context = FilterContext(me.service, claim_headers=config.claim_headers)
            if me.external_authz:
                context = replace(context, me=me, router_of=self._service.router_of)
                self._close(
                    [item for item in self.connections if item.is_relayed and item.service.has_external_authz]
                )
            self._http.manager.pipeline = build_pipeline(context)

    def retry(self) -> None:
        """Try to open the ports that should be open. Called every second."""
        self._update_other_family()
        for route, port in self._ports.items():
            if port.acceptor is None and not self._draining and (port.opening is None or port.opening.done()):
                port.opening = self._service.tasks.spawn(self._open(route, port))

    def _update_other_family(self) -> None:
        me, address = self._config.self, None
        is_wanted = bool(self._ports and self._config.destinations.config.outbound_port)
        if is_wanted and me is not None and me.other_family_address and me.listen_address != "::":  # :: has both
            address = me.other_family_address, me.bind_port
        if not self._draining:
            self._other_family.listen(address)

    async def _open(self, route: _Route, port: _Port) -> None:
        me = self._config.self
        is_apps_own = me is not None and (route.host, route.port) == (me.local_address, route.local_port)
        if is_apps_own and self._config.destinations.config.outbound_port:
            return  # as in a pod: callers are redirected, and the sidecar would call itself here
        # Wait for the app. If it listens on all addresses, taking its port first would keep it from starting.
        if route.local_port == route.port:
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    await port.service.cluster.probe()
            except OSError:
                port.note = f"port {route.port} opens once the app accepts connections"
                return
        try:
            sock = self._sockets.bind(_KIND, route.name, route.host, route.port, shared=self._shared)
            self._listen_on(sock, route, port)
        except PortUnavailable as error:
            port.note = (
                f"{error.problem}. If the app listens there itself, only "
                "redirected callers are counted: bind it to loopback, or use lictor connect redirect-traffic"
            )

    def _listen_on(self, sock: socket.socket, route: _Route, port: _Port) -> None:
        port.note, port.sock = "", sock
        self._keep_sockets()
        port.acceptor = Acceptor(self._service.poller, sock, lambda fd, peer: self._accept(fd, peer, port.service))
        port.acceptor.start()
        log.warning("permissive mTLS: %s accepts plaintext, and intentions do not apply to it", route.name)

    def _keep_sockets(self) -> None:
        self._sockets.keep(_KIND, {route.name: port.sock for route, port in self._ports.items() if port.sock})

    def _cut_connections(self, kept: Collection[AppService] = ()) -> None:
        """Close the connections to all ports but those of the ``kept`` services."""
        self._close([item for item in self.connections if item.service not in kept])
        if not kept:
            self._callers = PlaintextCallers()

    def _close(self, connections: list[_Connection]) -> None:
        for connection in connections:
            self.forget(connection)
        if connections:
            self._metrics.count("lictor_cut_total", len(connections), direction="inbound", reason="plaintext")
            log.warning("closed %d plaintext connections", len(connections))
        for connection in connections:
            peer = connection.peer
            connection.abort()
            peer.abort(StreamClosed("plaintext is no longer accepted"))

    # Connections

    def take_redirected(self, fd: int, address: tuple[Any, ...]) -> bool:
        """Take a connection to the mesh port if it was addressed to the app's port. Return whether it was taken."""
        me = self._config.self
        if not self._ports or me is None:
            return False
        number = original_destination(fd, address)[1]
        dialed = [port for route, port in self._ports.items() if number == route.port]
        dialed += [port for route, port in self._ports.items() if number == route.local_port]
        if number == me.bind_port or not dialed:
            return False
        self._accept(fd, address, dialed[0].service)
        return True

    def _accept(self, fd: int, address: tuple[Any, ...], service: AppService) -> None:
        if len(self.connections) >= CONNECTIONS_MAX:
            self._metrics.count("lictor_refused_total", direction="inbound", reason="too-many-connections")
            os.close(fd)
            return
        connection = _Connection(self, normalize_address(address[0]), service)
        early = connection.peer = EarlyBuffer(connection)
        TcpTransport(self._service.poller, connection).accepted(fd, address)
        self.connections.add(connection)
        self._callers.record(connection.address, time.time(), opened=1, active=1)
        self._metrics.count("lictor_plaintext_connections_total")
        self._service.tasks.spawn(self._serve(service, connection, early))

    async def _serve(self, service: AppService, connection: _Connection, early: EarlyBuffer) -> None:
        dial = partial(self._dial, service)
        app_early = EarlyBuffer(NO_PEER)
        try:
            app = app_early.peer = await dial(app_early)
        except OSError as error:
            self._service.traffic.connection_refused("app-down", f"cannot connect to the app: {error.strerror}")
            connection.abort()
            early.done()
            return
        if connection not in self.connections or self._config.self is None:
            app.abort()
            early.done()
        elif service.authorizer.needs_http(_PLAINTEXT):
            # Parsed, so that the caller cannot forge X-Forwarded-Client-Cert or a JWT's claim headers.
            client = AppClient(connection, self._service.traffic.requests_of(ANONYMOUS), ANONYMOUS, dial)
            self._http.serve(client, app, app_early)
            early.release(connection.peer)
        else:
            connection.is_relayed = True
            join(connection, app)
            app_early.release(connection)
            early.release(app)

    async def _dial(self, service: AppService, peer: Channel) -> Channel:
        async with asyncio.timeout(service.connect_timeout_s):
            return await service.connect(service.cluster, service.traffic.connections_of(ANONYMOUS), peer)

    def forget(self, connection: _Connection) -> None:
        """Record that a connection has ended."""
        if connection in self.connections:
            self.connections.remove(connection)
            self._callers.record(connection.address, time.time(), active=-1)

    def report(self, *, is_redirected: bool) -> PlaintextReport | None:
        """Return the callers; None while the service is strict."""
        if not self._ports:
            return None
        # With redirection, callers do not depend on the sidecar having the app's port.
        notes = (port.note for port in self._ports.values() if port.note and not is_redirected)
        note = self._other_family.error or next(notes, "")
        return PlaintextReport(next(iter(self._ports)).port, self._callers.all(), note)

    def record_rejected(self, address: str, port: int) -> None:
        """Count a redirected connection that lacked mTLS. One to a port that the app lacks would fail anyway."""
        me = self._config.self
        if me is not None and port in me.local_ports:
            self._rejected.record(normalize_address(address), port, time.time())

    def rejected_callers(self) -> tuple[RejectedCaller, ...]:
        """Return the recently rejected callers, unless their port now accepts plaintext."""
        permissive = {route.local_port for route in self._ports}
        return tuple(caller for caller in self._rejected.current(time.time()) if caller.port not in permissive)

    # Shutdown

    def drain(self) -> None:
        """Stop accepting connections, and close the idle HTTP ones."""
        self._draining = True
        for port in self._ports.values():
            port.close()
        self._other_family.close()
        self._http.drain()

    async def close(self) -> None:
        """Close everything immediately."""
        self.drain()
        await self._http.close()
        self._cut_connections()
