"""Taps on a server: calls that somebody wants to see as they happen, kept until they are read.

A tap is in force as long as somebody asks for its calls; every question renews it on all servers. Agents learn of it
with the answer to their report, which comes at once when taps change.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from node.errors import Busy
from node.mesh.reports import CALLS_MAX
from raftstate.model.traffic import Tap, TappedCall, matches

LASTS_S = 10.0
"""How long a tap is in force after the last question."""
TAPS_MAX = 100


@dataclass(slots=True)
class _Held:
    """A tap with its calls, numbered from the first on."""

    tap: Tap
    expiry: asyncio.TimerHandle
    last: int = 0
    calls: deque[TappedCall] = field(default_factory=lambda: deque(maxlen=CALLS_MAX))


class Taps:
    """The taps of one server. ``changed`` is called when one begins or ends."""

    def __init__(self, changed: Callable[[], None]) -> None:
        self._changed = changed
        self._held: dict[str, _Held] = {}

    def wanted(self) -> tuple[Tap, ...]:
        """Return all taps."""
        return tuple(held.tap for held in self._held.values())

    def take(self, calls: Sequence[TappedCall]) -> None:
        """Keep calls for those who want to see them."""
        for held in self._held.values():
            for call in calls:
                if matches(held.tap, call):
                    held.calls.append(call)
                    held.last += 1

    def read(self, tap: Tap, after: int) -> tuple[tuple[TappedCall, ...], int]:
        """Return the calls after a number, and the number of the last one. Begins or renews the tap. Raises Busy."""
        held = self._held.get(tap.id)
        expiry = asyncio.get_running_loop().call_later(LASTS_S, self._end, tap.id)
        if held is None:
            if len(self._held) >= TAPS_MAX:
                expiry.cancel()
                raise Busy(f"{TAPS_MAX} taps are already active: stop one of them")
            self._held[tap.id] = _Held(tap, expiry)
            self._changed()
            return (), 0
        held.expiry.cancel()
        held.expiry = expiry
        fresh = min(held.last - after, len(held.calls)) if after <= held.last else len(held.calls)
        return tuple(held.calls)[len(held.calls) - fresh :], held.last

    def _end(self, id: str) -> None:
        del self._held[id]
        self._changed()

    def close(self) -> None:
        """End all taps."""
        for held in self._held.values():
            held.expiry.cancel()
        self._held.clear()
