"""Managers of HTTP connections: what all connections of one direction share, and their deadlines."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final, Generic, Protocol, TypeVar

from proxy.filters.fault import RequestFaults
from proxy.filters.mirror import RequestCopies
from proxy.http.options import HttpOptions, HttpStats, OutboundOptions
from proxy.limits.rate_limiter import RequestLimiter
from proxy.logs.limited_log import BurstLog
from proxy.mux.flow import MemoryBudget
from proxy.net.mypyc_hints import mypyc_attr
from proxy.net.tasks import Tasks
from proxy.telemetry.tracing import RequestTrace, Tracer

log = logging.getLogger("lictor.proxy.http")

NEVER: Final = float("inf")
SWEEP_S_MIN: Final = 0.02
"""Shortest interval between checks of deadlines."""
SWEEP_S_EACH: Final = 1e-5
"""Added to that interval for each connection: checking 10,000 takes 2 ms, which is then done every 120 ms."""


class RequestObserver(Protocol):
    """Observer of requests that have ended: access log and tracing."""

    def __call__(
        self,
        party: tuple[str, str],
        protocol: str,
        request: tuple[bytes, bytes, Sequence[tuple[bytes, bytes]]],
        answer: tuple[int, str, int],
        seconds: float,
        trace: RequestTrace | None,
    ) -> None:
        """``party``: service and instance of the remote party; ``request``: method, target, fields; ``answer``:
        status (0: none), origin, bytes; ``trace``: the request's context from :attr:`ConnectionManager.tracer`."""


def _ignore(party: str, reason: str) -> None:
    """The callback where nobody wants to know."""


class ManagedConnection(Protocol):
    """A downstream connection, as its manager sees it."""

    deadline: float
    """When :meth:`expire` is due, by the loop's clock."""

    def expire(self) -> None:
        """Handle the deadline."""

    def drain(self) -> None:
        """Take no more requests; end with those under way."""

    def retire(self) -> None:
        """End with the next response, or those under way."""

    def cut(self, error: Exception | None = None) -> None:
        """Drop the connection at once."""


@mypyc_attr(allow_interpreted_subclasses=True)
class ConnectionManager:
    """The downstream connections of one direction. New ``options`` apply to new connections."""

    def __init__(self, options: HttpOptions) -> None:
        self.options = options
        self.tasks = Tasks("http")
        self.connections: set[ManagedConnection] = set()
        self.draining = False
        self.burst_log = BurstLog(log)
        self.memory = MemoryBudget()
        """Counts what is held for peers that read slowly; the process has one budget."""
        self.on_request_ended: RequestObserver | None = None
        """Called for each request that has ended, beside the counters; None: nobody observes."""
        self.on_unusable: Callable[[str, str], None] = _ignore
        """Called after a request that got no usable answer was counted, with the remote party's service and the
        reason."""
        self.tracer: Tracer | None = None
        """Handles each request's trace context; None: it is passed on as it came. Set before any connection is
        served."""
        self.limiter: RequestLimiter | None = None
        """Decides how many requests are admitted; None: any number."""
        self.faults: RequestFaults | None = None
        """Chooses requests that meet an injected fault; None: there are no faults."""
        self.copies: RequestCopies | None = None
        """Copies requests of HTTP/1.1 for other services; None: there are no copies."""
        self.on_limited: Callable[[str, str], None] = _ignore
        """Called for a request that a limit refuses, with the remote party's service and the limit in words."""
        self.loop = asyncio.get_running_loop()
        self._sweeper: asyncio.TimerHandle | None = None
        self._sweep_at = NEVER

    def add(self, connection: ManagedConnection) -> None:
        """Manage a connection until it has ended."""
        self.connections.add(connection)
        if self._sweeper is None:
            self._sweep_by(self.loop.time() + self.options.sweep_s)

    def note_deadline(self, deadline: float) -> None:
        """Note a connection's new deadline, which may be before the next check."""
        if deadline < self._sweep_at:
            self._sweep_by(max(deadline, self.loop.time() + self._pause_s()))

    def unusable(self, reason: str) -> str:
        """Log that the server gave no usable answer; return that as a text for the client."""
        text = f"{self.options.service!r} gave no usable answer: {reason}"
        self.burst_log.warning(text)
        return text

    def drain(self) -> None:
        """Close idle connections, and the others after their requests under way."""
        self.draining = True
        for connection in list(self.connections):
            connection.drain()

    def retire(self) -> None:
        """End each connection with its next response, which says so: no request meets a closed connection. Those that
        stay idle are for :meth:`drain`."""
        self.draining = True
        for connection in list(self.connections):
            connection.retire()

    async def close(self) -> None:
        """Cut all connections."""
        for connection in list(self.connections):
            connection.cut()
        if self._sweeper is not None:
            self._sweeper.cancel()
        await self.tasks.close()

    def _sweep_by(self, at: float) -> None:
        if at < self._sweep_at:
            if self._sweeper is not None:
                self._sweeper.cancel()
            self._sweep_at = at
            self._sweeper = self.loop.call_at(at, self._sweep)

    def _sweep(self) -> None:
        self._sweeper = None
        self._sweep_at = NEVER
        now = self.loop.time()
        for connection in [each for each in self.connections if each.deadline <= now]:
            connection.expire()
        if self.connections:
            due = min([each.deadline for each in self.connections])
            self._sweep_by(min(max(due, now + self._pause_s()), now + self.options.sweep_s))

    def _pause_s(self) -> float:
        return SWEEP_S_MIN + SWEEP_S_EACH * len(self.connections)


class QueuedRequest(Protocol):
    """A downstream connection whose request waits for a connection slot."""

    def admitted(self) -> None:
        """Go on with the request: a slot was taken for it."""


AnyPool = TypeVar("AnyPool")


@mypyc_attr(allow_interpreted_subclasses=True)
class OutboundManager(ConnectionManager, Generic[AnyPool]):
    """The app's connections to an upstream. Each version of HTTP has one: options, instances, requests in flight."""

    def __init__(self, options: OutboundOptions, instances: AnyPool, stats: HttpStats) -> None:
        super().__init__(options.http)
        self.outbound = options
        self.instances = instances
        self.stats = stats
        self.in_flight = 0
        self.pending = 0
        """Requests that wait for a connection: for a slot, or until it is made."""
        self.slots_taken = 0
        """Connection slots taken by requests of HTTP/1.1."""
        self.queue: dict[QueuedRequest, None] = {}
        """Connections whose request waits for a slot, the oldest first."""
        self._admitting = False

    def use(self, options: OutboundOptions) -> None:
        """Apply new options to requests and connections to come."""
        self.outbound = options
        self.options = options.http
        self.admit_queued()

    def enqueue(self, request: QueuedRequest) -> None:
        """Queue a request for a connection slot."""
        self.queue[request] = None
        self.pending += 1

    def dequeue(self, request: QueuedRequest) -> None:
        """Remove a request from the queue."""
        if request in self.queue:
            del self.queue[request]
            self.pending -= 1

    def admit_queued(self) -> None:
        """Give free connection slots to queued requests."""
        if self._admitting:
            return  # one that is admitted and ends at once must not admit the next: a thousand calls would nest
        self._admitting = True
        try:
            while self.queue and self.slots_taken < self.outbound.connections_max:
                request = next(iter(self.queue))
                self.dequeue(request)
                self.slots_taken += 1
                request.admitted()
        finally:
            self._admitting = False
