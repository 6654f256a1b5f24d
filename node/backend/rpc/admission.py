"""TLS handshake queue: first in, first out, servers before agents. Pure: the time is passed in.

A handshake takes about a millisecond of the server's only thread. If thousands of agents connect at once and all
handshakes start together, all of them end after the agents' timeouts, and raft waits meanwhile. So each event loop
iteration starts a few handshakes, connections that were closed meanwhile are skipped, and a connection that would
wait too long is rejected immediately, which costs almost nothing.

Agents do not resume TLS sessions: tickets do not survive a server's crash, and resumption skips the verification of
certificates.
"""

from collections import deque
from enum import Enum

import msgspec

CONCURRENT_MAX = 32
"""Maximum concurrent agent handshakes. In one loop iteration, this many take about 30 ms, which Raft tolerates."""
STALLED_AFTER_S = 1.0
"""A handshake that takes longer is waiting for its client; it no longer counts as in progress."""
PEERS_WAITING_MAX = 64
WAIT_S_MAX = 1.0
"""New agents are rejected while the head of the queue has waited longer than this: half an agent's dial timeout."""


class Lane(Enum):
    """The two queues. A connection chooses its queue by its ALPN; its certificate is checked either way."""

    PEER = "peer"
    """Connections of servers: raft and forwarded calls."""
    AGENT = "agent"
    """All others."""


class Ticket(msgspec.Struct, eq=False):
    """A handshake that was started at `at`."""

    at: float
    counted: bool = True
    """Whether it counts as in progress."""


class HandshakeQueue[T]:
    """Connections (`T`) that are waiting for their handshake, and the handshakes in progress."""

    def __init__(self, *, waiting_max: int) -> None:
        self._waiting_max = waiting_max
        self._queues: dict[Lane, deque[tuple[T, float]]] = {Lane.PEER: deque(), Lane.AGENT: deque()}
        self._started: deque[Ticket] = deque()
        """In the order in which they were started."""
        self._in_progress = 0

    def __len__(self) -> int:
        """The number of waiting connections."""
        return sum(map(len, self._queues.values()))

    def waited_s(self, now: float) -> float:
        """Return how long the first agent in the queue has waited; 0 if none is waiting."""
        queue = self._queues[Lane.AGENT]
        return now - queue[0][1] if queue else 0.0

    def offer(self, item: T, lane: Lane, now: float) -> str:
        """Queue a connection. Return why it is rejected, or ""."""
        queue = self._queues[lane]
        if lane is Lane.PEER:
            if len(queue) >= PEERS_WAITING_MAX:
                return f"{PEERS_WAITING_MAX} servers are waiting for a handshake"
        elif len(queue) >= self._waiting_max:
            return f"{self._waiting_max} connections are waiting for a handshake"
        elif (waited_s := self.waited_s(now)) > WAIT_S_MAX:
            return f"other connections have waited {waited_s:.1f} s for a handshake"
        queue.append((item, now))
        return ""

    def next(self, now: float) -> tuple[T, Ticket] | None:
        """Return the next connection, and a ticket to pass to `ended`.

        Returns None if no connection is waiting, or if too many handshakes are in progress.
        """
        while self._started and (not self._started[0].counted or now - self._started[0].at >= STALLED_AFTER_S):
            self._release(self._started.popleft())
        for lane, queue in self._queues.items():
            # Servers are few, and must not wait for slow clients.
            if queue and (lane is Lane.PEER or self._in_progress < CONCURRENT_MAX):
                ticket = Ticket(now)
                self._started.append(ticket)
                self._in_progress += 1
                return queue.popleft()[0], ticket
        return None

    def ended(self, ticket: Ticket) -> None:
        """Record that a handshake has succeeded or failed."""
        self._release(ticket)

    def clear(self) -> list[T]:
        """Empty the queue; return the connections that were in it."""
        waiting = [item for queue in self._queues.values() for item, _ in queue]
        for queue in self._queues.values():
            queue.clear()
        return waiting

    def _release(self, ticket: Ticket) -> None:
        if ticket.counted:
            ticket.counted = False
            self._in_progress -= 1
