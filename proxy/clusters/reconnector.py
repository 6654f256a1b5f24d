"""Reconnects in the background to endpoints that have stopped responding, so that no call has to test the path.

A new connection often succeeds at once: through another mesh gateway, or because the old one was only congested.
Otherwise the endpoint is *unresponsive*, and load balancers avoid it until a connection succeeds or its session
works again in both directions.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection

from proxy.clusters.balancer import Key
from proxy.net.tasks import Tasks

GRACE_S = 1.0
"""How long the replacement of a stalled session may take before its endpoint counts as unresponsive."""
FIRST_ATTEMPTS_S = (2.0, 2.0, 2.0)
"""Durations of the first attempts. They are short, because a gateway may choose the failed next hop again."""
HANDSHAKE_ROUND_TRIPS = 4
"""The grace period and the first attempts last at least this many round trips."""
ATTEMPT_INTERVAL_S = 5.0
"""Minimum time between the starts of later attempts."""


class Reconnector:
    """The endpoints that a session pool is reconnecting to.

    ``reconnect`` makes at most one attempt, within a timeout. The pool calls :meth:`stop` when a connection succeeds.
    """

    def __init__(self, tasks: Tasks, reconnect: Callable[[Key, float], Awaitable[None]]) -> None:
        self._tasks, self._reconnect = tasks, reconnect
        self._grace_timers: dict[Key, asyncio.TimerHandle] = {}
        """Has an entry for as long as an endpoint is being reconnected to."""
        self.silent_since: dict[Key, float] = {}
        """For the same endpoints: since when they have not responded, in monotonic seconds."""
        self.unresponsive: set[Key] = set()
        self.on_change: Callable[[], None] = lambda: None
        """Called after :attr:`unresponsive` has changed."""

    @property
    def keys(self) -> Collection[Key]:
        """The endpoints that are being reconnected to."""
        return self._grace_timers.keys()

    def start(self, key: Key, silent_since: float, connect_timeout_s: float, round_trip_s: float = 0.0) -> None:
        """Reconnect to an endpoint until :meth:`stop` is called. Idempotent."""
        if key not in self._grace_timers:
            self.silent_since[key] = silent_since
            loop, handshake_s = asyncio.get_running_loop(), HANDSHAKE_ROUND_TRIPS * round_trip_s
            timer = self._grace_timers[key] = loop.call_later(max(GRACE_S, handshake_s), self._mark, key)
            self._tasks.spawn(self._run(key, timer, connect_timeout_s, handshake_s))

    def stop(self, key: Key) -> None:
        """Stop reconnecting to an endpoint, and stop avoiding it. An attempt in progress finishes."""
        if (timer := self._grace_timers.pop(key, None)) is not None:
            timer.cancel()
            del self.silent_since[key]
        if key in self.unresponsive:
            self.unresponsive.remove(key)
            self.on_change()

    def retain(self, keys: Collection[Key]) -> None:
        """Stop reconnecting to all endpoints but these."""
        for key in [key for key in self._grace_timers if key not in keys]:
            self.stop(key)

    def _mark(self, key: Key) -> None:
        self.unresponsive.add(key)
        self.on_change()

    async def _run(self, key: Key, timer: asyncio.TimerHandle, connect_timeout_s: float, handshake_s: float) -> None:
        loop, first_attempts = asyncio.get_running_loop(), (max(item, handshake_s) for item in FIRST_ATTEMPTS_S)
        while self._grace_timers.get(key) is timer:
            short_s = next(first_attempts, None)
            next_at = loop.time() + min(short_s or ATTEMPT_INTERVAL_S, ATTEMPT_INTERVAL_S)
            await self._reconnect(key, min(short_s or connect_timeout_s, connect_timeout_s))
            if self._grace_timers.get(key) is timer:
                await asyncio.sleep(next_at - loop.time())
