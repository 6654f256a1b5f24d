"""Permissive mTLS: passes plaintext connections to the app, and counts them by source address.

They arrive at the app's registered port, if the sidecar can listen there, or at the mesh port through redirection.
Their callers have no identity, so intentions do not apply.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import time
from collections.abc import Callable
from functools import partial
from typing import Any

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
from raftstate.model.address import host_port
from raftstate.model.permissive import PlaintextCallers, PlaintextReport
from raftstate.model.sidecar import SidecarSelf

log = logging.getLogger("lictor.proxy.inbound")

CONNECTIONS_MAX = 10_000
PROBE_TIMEOUT_S = 1.0
_KIND = "plaintext"
_PLAINTEXT = Decision(True, None, "intentions do not apply to plaintext")


def _host(me: SidecarSelf) -> str:
    """Return where to listen in the app's place. A wildcard would conflict with an app on the same loopback port."""
    return me.listen_address if me.listen_address and me.plaintext_port != me.local_port else me.public_address


class _Connection(SocketChannel):
    """A connection from a plaintext caller."""

    def __init__(self, listener: PlaintextListener, address: str) -> None:
        super().__init__()
        self.listener, self.address = listener, address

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
        self._address: tuple[str, int] | None = None
        """Where to listen; None while the service is strict."""
        self._acceptor: Acceptor | None = None
        self._opening: asyncio.Task[None] | None = None
        self._note = ""
        self._callers = PlaintextCallers()
        self._http = AppHttp(ConnectionManager(HttpOptions(), memory=service.memory))
        self.service_at: Callable[[int], AppService | None] = lambda port: None
        """Returns the service behind one of the app's other named ports, by its number."""
        self._draining = False
        self._other_family = OtherFamilyPort(service.poller, sockets, self.take_redirected, shared=shared)

    # Configuration

    def update(self) -> None:
        """Open or close the port to match the configuration."""
        config, me = self._config, self._config.self
        address = (_host(me), me.plaintext_port) if me and me.plaintext_port and config.registered else None
        if address != self._address:
            self._address, self._note = address, ""
            self._close_port()
            self._sockets.keep(_KIND, {})
            if address is None:
                self._cut_connections()
            elif not self._draining:
                if (inherited := self._sockets.take_inherited(_KIND, host_port(*address), *address)) is not None:
                    self._listen_on(inherited, address)
                self.retry()
        self._update_other_family()
        if me is not None and address is not None:
            timeouts = self._service.request_timeout_s, self._service.connect_timeout_s
            self._http.configure(HttpOptions(me.service, response_timeout_s=timeouts[0], dial_timeout_s=timeouts[1]))
            self._http.use_app_address((me.local_address, me.local_port))
            self._http.manager.pipeline = build_pipeline(
                FilterContext(me.service, claim_headers=config.claim_headers)
            )

    def retry(self) -> None:
        """Try to open the port, if it should be open. Called every second."""
        self._update_other_family()
        is_wanted = self._acceptor is None and not self._draining and (self._opening is None or self._opening.done())
        if is_wanted and self._address is not None:
            self._opening = self._service.tasks.spawn(self._open(self._address))

    def _update_other_family(self) -> None:
        me, address = self._config.self, None
        is_wanted = self._address is not None and bool(self._config.destinations.config.outbound_port)
        if is_wanted and me is not None and me.other_family_address and me.listen_address != "::":  # :: has both
            address = me.other_family_address, me.bind_port
        if not self._draining:
            self._other_family.listen(address)

    async def _open(self, address: tuple[str, int]) -> None:
        # Wait for the app. If it listens on all addresses, taking its port first would keep it from starting.
        me = self._config.self
        if me is not None and me.local_port == address[1]:
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    await self._service.cluster.probe()
            except OSError:
                self._note = f"port {address[1]} opens once the app accepts connections"
                return
        try:
            self._listen_on(self._sockets.bind(_KIND, host_port(*address), *address, shared=self._shared), address)
        except PortUnavailable as error:
            self._note = (
                f"{str(error).removesuffix('; choose another port')}. If the app listens there itself, only "
                "redirected callers are counted: bind it to loopback, or use lictor connect redirect-traffic"
            )

    def _listen_on(self, sock: socket.socket, address: tuple[str, int]) -> None:
        self._note = ""
        self._sockets.keep(_KIND, {host_port(*address): sock})
        self._acceptor = Acceptor(self._service.poller, sock, self._accept)
        self._acceptor.start()
        log.warning("permissive mTLS: %s accepts plaintext, and intentions do not apply to it", host_port(*address))

    def _close_port(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
        if self._acceptor is not None:
            self._acceptor.close()
        self._opening = self._acceptor = None

    def _cut_connections(self) -> None:
        connections, self.connections, self._callers = self.connections, set(), PlaintextCallers()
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
        if self._address is None or me is None:
            return False
        port = original_destination(fd, address)[1]
        service = self._service if port in (me.plaintext_port, me.local_port) else self.service_at(port)
        if port == me.bind_port or service is None:
            return False
        self._accept(fd, address, service)
        return True

    def _accept(self, fd: int, address: tuple[Any, ...], service: AppService | None = None) -> None:
        if len(self.connections) >= CONNECTIONS_MAX:
            self._metrics.count("lictor_refused_total", direction="inbound", reason="too-many-connections")
            os.close(fd)
            return
        connection = _Connection(self, normalize_address(address[0]))
        early = connection.peer = EarlyBuffer(connection)
        TcpTransport(self._service.poller, connection).accepted(fd, address)
        self.connections.add(connection)
        self._callers.record(connection.address, time.time(), opened=1, active=1)
        self._metrics.count("lictor_plaintext_connections_total")
        self._service.tasks.spawn(self._serve(service or self._service, connection, early))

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
        if self._address is None:
            return None
        # With redirection, callers do not depend on the sidecar having the app's port.
        note = self._other_family.error or ("" if is_redirected else self._note)
        return PlaintextReport(self._address[1], self._callers.all(), note)

    # Shutdown

    def drain(self) -> None:
        """Stop accepting connections, and close the idle HTTP ones."""
        self._draining = True
        self._close_port()
        self._other_family.close()
        self._http.drain()

    async def close(self) -> None:
        """Close everything immediately."""
        self.drain()
        await self._http.close()
        self._cut_connections()
