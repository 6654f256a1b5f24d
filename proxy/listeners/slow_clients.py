"""Protects a gateway from slow ingress clients.

A connection that is too slow is closed. Under memory pressure, so are the stalled connections of the client that has
the most of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from itertools import takewhile

from proxy.channels.peername import source_address
from proxy.limits.fair_shares import client_of
from proxy.listeners import ingress_upstream
from proxy.listeners.http_connection import HttpAppConnection
from proxy.listeners.upstream import Upstream

PACE_S = 60.0
PACE_BYTES = 30_000
"""Minimum bytes that a client must send or read in each :data:`PACE_S` while a request waits for it."""
CLIENT_WAIT_S = 5.0
"""How long a request may wait for its client under memory pressure."""


class SlowClients:
    """Periodically checks the connections to one listener."""

    def __init__(self, upstream: Upstream, refused: Callable[[str], None]) -> None:
        """``refused`` is called with the reason for each connection that is closed."""
        self._upstream, self._refused = upstream, refused
        self._silent: dict[HttpAppConnection, float] = {}
        """New connections, with the time by which their first request must have begun; the earliest first."""
        self._watched: dict[HttpAppConnection, tuple[float, int]] = {}
        """All other connections, with the time of their next check and their byte count at the last one."""

    def add(self, connection: HttpAppConnection, now: float) -> None:
        """Watch a new connection until it ends."""
        self._silent[connection] = now + ingress_upstream.HEAD_TIMEOUT_S
        connection.on_close = self._forget

    def _forget(self, connection: HttpAppConnection) -> None:
        """Release a closed connection immediately: it holds its TLS state and buffers."""
        self._silent.pop(connection, None)
        self._watched.pop(connection, None)

    def tick(self, now: float) -> None:
        """End connections that are too slow. Called every second."""
        for connection, _ in list(takewhile(lambda item: item[1] <= now, self._silent.items())):
            self._forget(connection)
            if connection not in self._upstream.connections:
                continue  # its handshake failed
            if connection.served is None:
                connection.terminate("it sent no request")
            else:
                self._keep_watching(connection, now)
        for connection, (_, before) in list(takewhile(lambda item: item[1][0] <= now, self._watched.items())):
            self._forget(connection)
            if _waits_since(connection, now - PACE_S) and _bytes_transferred(connection) - before < PACE_BYTES:
                self._refused("slow-client")
                connection.terminate("its client is too slow")
            else:
                self._keep_watching(connection, now)
        memory = self._upstream.cluster.memory
        if memory.used * 2 > memory.limit:
            self._free(now)

    def _keep_watching(self, connection: HttpAppConnection, now: float) -> None:
        self._watched[connection] = (now + PACE_S, _bytes_transferred(connection))

    def _free(self, now: float) -> None:
        """End the waiting connections of the client that has the most of them."""
        waiting: defaultdict[str, list[HttpAppConnection]] = defaultdict(list)
        for connection in self._upstream.connections:
            if isinstance(connection, HttpAppConnection) and _waits_since(connection, now - CLIENT_WAIT_S):
                waiting[client_of(source_address(connection))].append(connection)
        for connection in max(waiting.values(), key=len, default=[]):
            self._refused("client-holds-memory")
            connection.terminate("its client is stalled while the proxy is low on memory")


def _waits_since(connection: HttpAppConnection, then: float) -> bool:
    served = connection.served
    return served is not None and served.waiting_for_client(then)


def _bytes_transferred(connection: HttpAppConnection) -> int:
    served = connection.served
    return served.bytes_moved() if served is not None else 0
