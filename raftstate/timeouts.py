"""Timeouts that share a timer. A timer of its own would take a fifth of a short call's CPU time."""

import asyncio
import heapq
from collections.abc import Callable, Iterator
from contextvars import Context

TICK_S = 0.01
"""A timeout expires up to this much late."""
CANCELLED_MAX = 32


class Timeouts[K]:
    """At most one timeout for each key.

    The timer is set for the earliest one, and stays when that is cancelled. So calls that follow each other need no
    new timer.
    """

    __slots__ = ("_groups", "_loop", "_order", "_ticks", "_timer")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._ticks: dict[K, int] = {}
        self._groups: dict[int, dict[K, Callable[[K], None]]] = {}
        self._order: list[int] = []
        """A heap of the groups' ticks, and of some whose groups were cancelled. The timer is set for the first."""
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._ticks)

    def start(self, key: K, timeout_s: float, on_expiry: Callable[[K], None]) -> None:
        """Start or replace a key's timeout."""
        if key in self._ticks:
            self.cancel(key)
        tick = int((self._loop.time() + timeout_s) / TICK_S) + 1
        self._ticks[key] = tick
        if tick not in self._groups:
            self._add_group(tick)
        self._groups[tick][key] = on_expiry

    def cancel(self, key: K) -> None:
        """Cancel a key's timeout, if it has one."""
        if (tick := self._ticks.pop(key, None)) is not None:
            callbacks = self._groups[tick]
            del callbacks[key]
            if not callbacks:
                del self._groups[tick]

    def _add_group(self, tick: int) -> None:
        is_earliest = not self._order or tick < self._order[0]
        self._groups[tick] = {}
        heapq.heappush(self._order, tick)
        if len(self._order) > 2 * len(self._groups) + CANCELLED_MAX:
            self._order = sorted(self._groups)
            self._set_timer()
        elif is_earliest:
            self._set_timer()

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._order and self._order[0] not in self._groups:
            heapq.heappop(self._order)
        if self._order:
            self._timer = self._loop.call_at(self._order[0] * TICK_S, self._expire, context=Context())

    def _expire(self) -> None:
        last_tick = max(self._order[0], int(self._loop.time() / TICK_S))
        try:
            for tick in self._pop_until(last_tick):
                self._expire_group(self._groups.get(tick, {}))
        finally:
            self._set_timer()

    def _pop_until(self, last_tick: int) -> Iterator[int]:
        while self._order and self._order[0] <= last_tick:
            yield heapq.heappop(self._order)

    def _expire_group(self, callbacks: dict[K, Callable[[K], None]]) -> None:
        while callbacks:  # a callback may cancel the others
            key, on_expiry = next(iter(callbacks.items()))
            self.cancel(key)
            on_expiry(key)
