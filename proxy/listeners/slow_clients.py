"""Protects a gateway from slow ingress clients.

A connection that is too slow is closed. Under memory pressure, the proxy also closes the stalled connections of the
client that has the most of them.
"""

from collections import defaultdict
from collections.abc import Callable
from itertools import takewhile

from proxy.channels.peername import source_address
from proxy.limits.fair_shares import client_of
from proxy.listeners import ingress_upstream
from proxy.listeners.http_connection import HttpAppConnection
from proxy.listeners.upstream import Upstream
from proxy.mux.congestion import parse_tcp_info

MIN_RATE_WINDOW_S = 60.0
MIN_RATE_BYTES = 30_000
"""Minimum bytes that a client must send or read in each :data:`MIN_RATE_WINDOW_S` while a request waits for it."""
CREDIT_WINDOWS_MAX = 4
"""How many later windows a surplus can count toward.

A client's kernel accepts a burst, and then nothing until the client has read most of it. With Linux's default buffer,
that takes about four windows at the minimum rate. Until then, it cannot be told from a client that reads nothing.
An upload has no such pauses, so its surplus counts only toward the next window.
"""
CLIENT_WAIT_S = 5.0
"""How long a request may wait for its client under memory pressure."""


class SlowClients:
    """Periodically checks the connections to one listener."""

    def __init__(self, upstream: Upstream, on_reject: Callable[[str], None]) -> None:
        """``on_reject`` is called with the reason for each connection that is closed."""
        self._upstream, self._on_reject = upstream, on_reject
        self._awaiting_request: dict[HttpAppConnection, float] = {}
        """New connections, with the time by which their first request must have begun; the earliest first."""
        self._watched: dict[HttpAppConnection, tuple[float, int]] = {}
        """All other connections, with the time of their next check and their byte count at the last one."""

    def add(self, connection: HttpAppConnection, now: float) -> None:
        """Watch a new connection until it ends."""
        self._awaiting_request[connection] = now + ingress_upstream.HEAD_TIMEOUT_S
        connection.on_close = self._forget

    def _forget(self, connection: HttpAppConnection) -> None:
        """Release a closed connection immediately: it holds its TLS state and buffers."""
        self._awaiting_request.pop(connection, None)
        self._watched.pop(connection, None)

    def tick(self, now: float) -> None:
        """End connections that are too slow. Called every second."""
        for connection, _ in list(takewhile(lambda item: item[1] <= now, self._awaiting_request.items())):
            self._forget(connection)
            if connection not in self._upstream.connections:
                continue  # its handshake failed
            if connection.codec is None:
                connection.terminate("it sent no request")
            else:
                burst_bytes = 0 if _is_uploading(connection) else _bytes_transferred(connection)
                self._keep_watching(connection, now, burst_bytes)
        for connection, (_, previous_bytes) in list(takewhile(lambda item: item[1][0] <= now, self._watched.items())):
            self._forget(connection)
            surplus = _bytes_transferred(connection) - previous_bytes - MIN_RATE_BYTES
            if surplus < 0 and _waits_since(connection, now - MIN_RATE_WINDOW_S):
                self._on_reject("slow-client")
                connection.terminate("its client is too slow")
                continue
            if surplus >= 0 and connection.codec is not None:
                connection.codec.client_is_reading()
            self._keep_watching(connection, now, surplus)
        if self._upstream.cluster.memory.is_scarce:
            self._free_memory(now)

    def _keep_watching(self, connection: HttpAppConnection, now: float, surplus_bytes: int) -> None:
        windows = 1 if _is_uploading(connection) else CREDIT_WINDOWS_MAX
        credit_bytes = min(max(surplus_bytes, 0), windows * MIN_RATE_BYTES)
        self._watched[connection] = (now + MIN_RATE_WINDOW_S, _bytes_transferred(connection) - credit_bytes)

    def _free_memory(self, now: float) -> None:
        """End the waiting connections of the client that has the most of them."""
        waiting: defaultdict[str, list[HttpAppConnection]] = defaultdict(list)
        for connection in self._upstream.connections:
            if isinstance(connection, HttpAppConnection) and _waits_since(connection, now - CLIENT_WAIT_S):
                waiting[client_of(source_address(connection))].append(connection)
        for connection in max(waiting.values(), key=len, default=[]):
            self._on_reject("client-holds-memory")
            connection.terminate("its client is stalled while the proxy is low on memory")


def _waits_since(connection: HttpAppConnection, since: float) -> bool:
    codec = connection.codec
    return codec is not None and codec.waiting_for_client(since)


def _is_uploading(connection: HttpAppConnection) -> bool:
    codec = connection.codec
    return codec is not None and not all(exchange.request_complete for exchange in codec.exchanges())


def _bytes_transferred(connection: HttpAppConnection) -> int:
    """Return how many bytes the client has sent and taken. Megabytes may still wait in the kernel."""
    codec, transport = connection.codec, connection.transport
    if codec is None:
        return 0
    unsent_bytes = parse_tcp_info(transport.get_extra_info("tcp_info", b"")).unsent_bytes
    return codec.bytes_transferred() - transport.get_write_buffer_size() - unsent_bytes
