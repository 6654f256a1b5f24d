"""Timeouts that share timers. A timer of its own would take a fifth of a short call's CPU time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Generic, TypeVar

TICK_S = 0.01
"""A timeout expires up to this much late."""

K = TypeVar("K")


class Timeouts(Generic[K]):
    """At most one timeout for each key. Those that end in the same tick have one timer."""

    __slots__ = ("_groups", "_loop", "_ticks")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._ticks: dict[K, int] = {}
        self._groups: dict[int, tuple[asyncio.TimerHandle, dict[K, Callable[[K], None]]]] = {}

    def __len__(self) -> int:
        return len(self._ticks)

    def start(self, key: K, timeout_s: float, on_expiry: Callable[[K], None]) -> None:
        """Start or replace a key's timeout."""
        if key in self._ticks:
            self.cancel(key)
        tick = int((self._loop.time() + timeout_s) / TICK_S) + 1
        self._ticks[key] = tick
        if tick not in self._groups:
            self._groups[tick] = self._loop.call_at(tick * TICK_S, self._expire, tick), {}
        self._groups[tick][1][key] = on_expiry

    def cancel(self, key: K) -> None:
        """Cancel a key's timeout, if it has one."""
        if (tick := self._ticks.pop(key, None)) is not None:
            timer, callbacks = self._groups[tick]
            del callbacks[key]
            if not callbacks:
                timer.cancel()
                del self._groups[tick]

    def _expire(self, tick: int) -> None:
        _, callbacks = self._groups[tick]
        while callbacks:  # a callback may cancel the others
            key, on_expiry = next(iter(callbacks.items()))
            self.cancel(key)
            on_expiry(key)
