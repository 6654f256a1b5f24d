"""The heartbeats on one connection to a server of another cluster."""

import asyncio
import random
import time
from typing import Protocol

from node.backend.protocol.wire import decode
from node.backend.rpc.client import ClientConnection
from node.errors import TimedOut, Unreachable
from node.tasks import wait_for_event

INTERVAL_S = 1.0
HEARTBEAT_TIMEOUT_S = 2.0
"""A server is down once it has sent nothing at all for this long after a heartbeat."""
RTT_WEIGHT = 0.25
"""The weight of a new sample in the moving average of the round-trip time."""


class _Reply(Protocol):
    @property
    def known_leader(self) -> bool: ...


class Heartbeats[R: _Reply]:
    """Calls ``method`` to learn whether a server responds, how far away it is, and whether it has a leader."""

    def __init__(self, connection: ClientConnection, method: str, reply_type: type[R]) -> None:
        self.connection = connection
        self._method = method
        self._reply_type = reply_type
        self._replies = 0
        self._leaderless_replies = 0
        self._sample_s = 0.0

    async def send(self, body: bytes = b"") -> R | None:
        """Return the reply, or None if it is only delayed by a large transfer. Raises NodeError."""
        started_s = time.perf_counter()
        try:
            reply = decode(await self.connection.call(self._method, body, HEARTBEAT_TIMEOUT_S), self._reply_type)
        except TimedOut:
            if self._replies and self.connection.is_busy_with_transfer(HEARTBEAT_TIMEOUT_S):
                return None
            raise
        self._sample_s = time.perf_counter() - started_s
        self._replies += 1
        self._leaderless_replies = 0 if reply.known_leader else self._leaderless_replies + 1
        return reply

    def average(self, rtt_s: float) -> float:
        """Return the average ``rtt_s`` with the last round trip added. A connection's first one replaces it."""
        return rtt_s + (self._sample_s - rtt_s) * (RTT_WEIGHT if self._replies > 1 else 1.0)

    def require_leader(self, others_have_leader: bool) -> None:
        """Raise Unreachable if the server is cut off. Closing its connection moves its watches to another server."""
        if self._leaderless_replies > 1 and others_have_leader:
            raise Unreachable(f"{self.connection.peer.node} has lost contact with its leader")

    async def pause(self, wake: asyncio.Event) -> bool:
        """Wait until the next heartbeat is due; return whether ``wake`` was set before that."""
        return await wait_for_event(wake, INTERVAL_S * random.uniform(0.8, 1.0))
