"""The connection manager: shared state and timeouts for the downstream HTTP connections of one listener."""

import asyncio
import logging
from collections.abc import Callable, Container
from typing import Final, Protocol

from proxy.http.client import Client
from proxy.http.exchange import Exchange
from proxy.http.options import HttpOptions
from proxy.http.pipeline import NO_FILTERS, Pipeline
from proxy.http.timeouts import NEVER
from proxy.logs.limited_log import BurstLog
from proxy.message.local_reply import UPSTREAM_FAILED, LocalReply
from proxy.net.memory_budget import MemoryBudget
from proxy.net.tasks import Tasks

log = logging.getLogger("lictor.proxy.http")

SWEEP_S_MIN: Final = 0.02
"""Shortest interval between checks of deadlines."""
SWEEP_S_PER_CONNECTION: Final = 1e-5
"""Added to that interval for each connection. With 10,000 of them, a check runs every 120 ms and takes 2 ms."""


class DownstreamConnection(Protocol):
    """A client's connection, of either HTTP version."""

    client: Client
    deadline: float
    """When :meth:`expire` is due, in monotonic seconds."""

    def expire(self) -> None:
        """Handle the deadline."""

    def recheck(self) -> int:
        """Re-evaluate the requests in flight against the filters; return how many were ended."""

    def waiting_for_client(self, since: float) -> bool:
        """Whether a request that began before ``since`` is blocked on its client.

        It is blocked if the client has yet to send a fixed-length body or to read the response.
        """

    def exchanges(self) -> list[Exchange]:
        """Return the requests in flight."""

    def bytes_transferred(self) -> int:
        """Return how many bytes were received from the client or written to its transport."""

    def client_is_reading(self) -> None:
        """Restart the idle timeouts of the responses that wait for room in the client's transport."""

    def drain(self) -> None:
        """Accept no more requests, and close when those in flight have ended."""

    def retire(self) -> None:
        """Close after the requests in flight or, if there are none, after the next one."""

    def terminate(self, error: Exception | None = None) -> None:
        """Drop the connection immediately."""


class ConnectionManager:
    """The downstream connections of one listener."""

    def __init__(
        self, options: HttpOptions, pipeline: Pipeline = NO_FILTERS, memory: MemoryBudget | None = None
    ) -> None:
        self.options = options
        """Changes apply to new connections. Request and dial timeouts also apply to new requests on existing ones."""
        self.pipeline = pipeline
        """A change applies to new requests."""
        self.memory = memory or MemoryBudget()
        """Counts what is buffered for slow peers; a process has one budget."""
        self.tasks = Tasks("http")
        self.connections: set[DownstreamConnection] = set()
        self.draining = False
        self.burst_log = BurstLog(log)
        self.loop = asyncio.get_running_loop()
        self.now: Callable[[], float] = self.loop.time
        """The loop's clock, looked up once."""
        self._sweeper: asyncio.TimerHandle | None = None
        self._sweep_at = NEVER

    def add(self, connection: DownstreamConnection) -> None:
        """Manage a connection until it has ended."""
        self.connections.add(connection)
        if self._sweeper is None:
            self._sweep_no_later_than(self.loop.time() + self.options.sweep_s)

    def schedule_sweep(self, deadline: float) -> None:
        """Record a connection's new deadline, which may be before the next check."""
        if deadline < self._sweep_at:
            self._sweep_no_later_than(max(deadline, self.loop.time() + self._sweep_interval_s()))

    def bad_gateway(self, failure: str, service: str = "") -> LocalReply:
        """Log that the server sent no valid response, and return the reply."""
        text = f"{service or self.options.service!r} sent no valid response: {failure}"
        self.burst_log.warning(text)
        return LocalReply(502, UPSTREAM_FAILED, text)

    def recheck(self, sources: Container[tuple[str, str]]) -> int:
        """Re-evaluate the requests in flight from these (service, instance) pairs; return how many were ended."""
        ended_count = 0
        for connection in list(self.connections):
            identity = connection.client.identity
            if (identity.name, identity.instance) in sources:
                ended_count += connection.recheck()
        return ended_count

    def drain(self) -> None:
        """Close idle connections, and the others after their requests in flight."""
        self.draining = True
        for connection in list(self.connections):
            connection.drain()

    def retire(self) -> None:
        """Close each connection after its next response, which announces the close so that no request is lost.

        Connections that stay idle are left to :meth:`drain`.
        """
        self.draining = True
        for connection in list(self.connections):
            connection.retire()

    async def close(self) -> None:
        """Abort all connections."""
        for connection in list(self.connections):
            connection.terminate()
        if self._sweeper is not None:
            self._sweeper.cancel()
        await self.tasks.close()

    def _sweep_no_later_than(self, at: float) -> None:
        if at < self._sweep_at:
            if self._sweeper is not None:
                self._sweeper.cancel()
            self._sweep_at = at
            self._sweeper = self.loop.call_at(at, self._sweep)

    def _sweep(self) -> None:
        self._sweeper = None
        self._sweep_at = NEVER
        now = self.loop.time()
        for connection in [item for item in self.connections if item.deadline <= now]:
            connection.expire()
        if self.connections:
            due = min([item.deadline for item in self.connections])
            self._sweep_no_later_than(min(max(due, now + self._sweep_interval_s()), now + self.options.sweep_s))

    def _sweep_interval_s(self) -> float:
        return SWEEP_S_MIN + SWEEP_S_PER_CONNECTION * len(self.connections)
