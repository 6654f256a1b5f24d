"""Clients outside of the mesh for which a gateway waits. Those that are too slow lose their connection; while memory
is short, the client with the most waiting connections loses them."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from typing import NamedTuple

from proxy.channels.peername import source_address
from proxy.limits.fair_shares import client_of
from proxy.listeners import ingress_upstream
from proxy.listeners.http_connection import HttpAppConnection
from proxy.listeners.upstream import Upstream

PACE_S = 60.0
PACE_BYTES = 30_000
"""What a client must send of a body, or read of a response, in each :data:`PACE_S` that a request waits for it."""
PATIENCE_S = 5.0
"""How long a request may wait for its client while memory is short."""


class _Watched(NamedTuple):
    due: float
    connection: HttpAppConnection
    moved: int
    """What the client had sent and taken by the last look."""


class SlowClients:
    """The connections to one listener, each looked at once in a while."""

    def __init__(self, upstream: Upstream, refused: Callable[[str], None]) -> None:
        """``refused`` is called with the reason for each connection that ends."""
        self._upstream, self._refused = upstream, refused
        self._silent: deque[_Watched] = deque()
        """Connections with the time by which their first request must have begun, the earliest first."""
        self._watched: deque[_Watched] = deque()
        """Those that have begun, with the time of the next look."""

    def add(self, connection: HttpAppConnection, now: float) -> None:
        """Watch a new connection until it ends."""
        self._silent.append(_Watched(now + ingress_upstream.HEAD_TIMEOUT_S, connection, 0))

    def tick(self, now: float) -> None:
        """End connections that are too slow. Called every second."""
        while self._silent and self._silent[0].due <= now:
            connection = self._silent.popleft().connection
            if connection not in self._upstream.connections:
                continue
            if connection.served is None:
                connection.cut("it asked nothing")
            else:
                self._watch_on(connection, now)
        while self._watched and self._watched[0].due <= now:
            _, connection, before = self._watched.popleft()
            if connection not in self._upstream.connections:
                continue
            moved = _moved(connection)
            if _waits_since(connection, now - PACE_S) and moved - before < PACE_BYTES:
                self._refused("slow-client")
                connection.cut("its client is too slow")
            else:
                self._watch_on(connection, now)
        memory = self._upstream.cluster.memory
        if memory.held * 2 > memory.limit:
            self._free(now)

    def _watch_on(self, connection: HttpAppConnection, now: float) -> None:
        self._watched.append(_Watched(now + PACE_S, connection, _moved(connection)))

    def _free(self, now: float) -> None:
        """End the waiting connections of the client that has the most of them."""
        waiting: defaultdict[str, list[HttpAppConnection]] = defaultdict(list)
        for connection in self._upstream.connections:
            if isinstance(connection, HttpAppConnection) and _waits_since(connection, now - PATIENCE_S):
                waiting[client_of(source_address(connection))].append(connection)
        for connection in max(waiting.values(), key=len, default=[]):
            self._refused("client-holds-memory")
            connection.cut("its client takes no answers while memory is short")


def _waits_since(connection: HttpAppConnection, then: float) -> bool:
    served = connection.served
    return served is not None and served.waiting_for_client(then)


def _moved(connection: HttpAppConnection) -> int:
    served = connection.served
    return served.bytes_moved() if served is not None else 0
