"""Relays an intercepted connection to its original destination outside the mesh."""

import os
import socket
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Any, override

from proxy.net.poller import Poller
from proxy.net.protocol import TransportProtocol
from proxy.net.resolved_names import requested_host
from proxy.net.tcp import Address, TcpTransport
from proxy.telemetry.egress import Counters, EgressTelemetry
from raftstate.model.proxy.redirection import RELAY_PRIORITY


def relay_socket(family: int) -> socket.SocketType:
    """Return a socket whose connection the rules never redirect back to the sidecar."""
    sock = socket.SocketType(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, RELAY_PRIORITY)
    return sock


UNANSWERED_S = 1.0
"""If the client gives up after this long without a connection to the server, the server counts as unreachable."""


class Passthrough:
    """One relayed connection. It is a member of ``live`` until both of its sides are closed."""

    def __init__(
        self,
        live: set[Passthrough],
        telemetry: EgressTelemetry | None,
        host: str,
        port: int,
        confirm: Callable[[Passthrough, str], None] | None = None,
    ) -> None:
        """``telemetry`` counts it, if given. ``confirm`` gets the client's SNI or Host, and must call `count_as`."""
        self.host, self.port, self.leaves_mesh = host, port, telemetry is not None
        self._live, self._telemetry, self._confirm = live, telemetry, confirm
        self._counters: Counters | None = None
        self._is_counted = self._failed = False
        self._sides: list[_Side] = []
        self._dialed, self._started_at = host, monotonic()
        self._is_connecting = True

    def start(self, poller: Poller, fd: int, peer: tuple[Any, ...], addresses: Sequence[Address]) -> None:
        """Take over an accepted connection, and connect to the first address that accepts. Raises OSError."""
        client, server = _Side(poller, self, is_client=True), _Side(poller, self, is_client=False)
        client.transport.accepted(fd, peer)
        client.other, server.other = server, client
        self._sides = [client, server]
        self._live.add(self)
        server.transport.connect(addresses, relay_socket)
        server.transport.keep_alive()

    def count(self, first_bytes: bytes = b"") -> None:
        """Count the connection, once. This waits for the client's first bytes, because they may name the host."""
        if self._is_counted:
            return
        self._is_counted = True
        if first_bytes and self._confirm is not None and (host := requested_host(first_bytes)):
            self._confirm(self, host)
        else:
            self.count_as(self.host)

    def count_as(self, host: str) -> None:
        """Count the connection under a name. It may have ended already."""
        self.host = host
        if self._telemetry is not None:
            self._counters = self._telemetry.opened(host, self.port)
            self._counters.failed += self._failed
            self._counters.active -= not self._sides

    def on_connected(self, error: str = "") -> None:
        """Record the first outcome of connecting to the server: success, or an error."""
        if self._is_connecting and self._telemetry is not None:
            self._telemetry.connected(self._dialed, self.port, error)
        self._is_connecting = False

    def terminate(self) -> None:
        """Reset both sides."""
        for side in self._sides:
            side.transport.reset()

    def on_closed(self, side: _Side, *, failed: bool) -> None:
        """Record that one side has ended; ``failed`` if it was never connected."""
        self.count()
        if self._is_connecting and (waited_s := monotonic() - self._started_at) >= UNANSWERED_S:
            self.on_connected(f"no response within {waited_s:.0f} s")
        self._sides.remove(side)
        self._failed = self._failed or failed
        if self._counters is not None:
            self._counters.failed += failed
            self._counters.active -= not self._sides
        if not self._sides:
            self._live.discard(self)


class _Side(TransportProtocol):
    """Writes what its socket receives to the other side's, with backpressure and half-close."""

    def __init__(self, poller: Poller, relay: Passthrough, *, is_client: bool) -> None:
        self.transport = TcpTransport(poller, self)
        self.other: _Side | None = None
        self.received_eof = False
        self._relay, self._is_client, self._has_data = relay, is_client, False

    @override
    def connection_made(self, transport: Any) -> None:
        if not self._is_client:
            self._relay.on_connected()

    @override
    def data_received(self, data: bytes) -> None:
        if not self._has_data:
            self._has_data = True
            self._relay.count(data if self._is_client else b"")
        if self.other is not None:
            self.other.transport.write(data)

    @override
    def eof_received(self) -> bool:
        self.received_eof = True
        if self.other is None:
            return False
        self.other.transport.write_eof()
        return not self.other.received_eof

    @override
    def pause_writing(self) -> None:
        if self.other is not None:
            self.other.transport.pause_reading()

    @override
    def resume_writing(self) -> None:
        if self.other is not None:
            self.other.transport.resume_reading()

    @override
    def connect_failed(self, error: OSError) -> None:
        self._relay.on_connected(os.strerror(error.errno) if error.errno else str(error) or "timed out")
        self._end(graceful=False, failed=True)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._end(graceful=self.received_eof and (exc is None or isinstance(exc, BrokenPipeError)), failed=False)

    def _end(self, *, graceful: bool, failed: bool) -> None:
        other, self.other = self.other, None
        if other is not None:
            other.other = None
            other.transport.close() if graceful else other.transport.reset()
        self._relay.on_closed(self, failed=failed)
