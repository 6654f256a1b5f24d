"""Finds calls that wait for a response which used to be prompt. Without a timeout, they never count as failed."""

from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from proxy.listeners.http_connection import HttpAppConnection
from proxy.router.tcp import ClientConnection, TcpCall
from raftstate.model.values.clusters import qualified_name

STALLED_S_MIN = 10.0
STALLED_S_MAX = 300.0
"""A call that waits longer is assumed to wait on purpose."""
CONNECTIONS_MAX = 64
"""How many connections are examined."""


class StalledCall(NamedTuple):
    """A call without a response."""

    service: str
    """Empty for the upstream's own destination."""
    port: str
    instance: str
    waited_s: float


def find_stalled_call(connections: Iterable[ClientConnection], now: float) -> StalledCall | None:
    """Return one stalled call on these connections, if there is any. ``now`` is monotonic time."""
    for connection in islice(connections, CONNECTIONS_MAX):
        call = _waiting_call(connection, now)
        if call is not None and STALLED_S_MIN <= call.waited_s <= STALLED_S_MAX:
            return call
    return None


def _waiting_call(connection: ClientConnection, now: float) -> StalledCall | None:
    if isinstance(connection, TcpCall) and connection.instance is not None and connection.app.awaits_response():
        key = connection.instance.key
        service = qualified_name(key.service, key.cluster)
        return StalledCall(service, key.port_name or "", key.instance, now - connection.app.started)
    if isinstance(connection, HttpAppConnection) and connection.codec is not None:
        for exchange in connection.codec.exchanges():
            is_waiting = exchange.request_complete and not exchange.is_abandoned and not exchange.status
            if is_waiting and exchange.client.counters.completed.includes(exchange.received):
                return StalledCall(exchange.destination(), exchange.port(), exchange.instance, now - exchange.started)
    return None
