"""Taps on a server: live calls that a user is watching, buffered until they are read.

A tap stays active while a client polls it; each poll renews it on all servers. Agents learn about taps from the
response to their traffic report, which is sent immediately when taps change.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from node.errors import Busy
from node.mesh.reports import CALLS_MAX
from raftstate.model.traffic import Tap, TappedCall, matches

TAP_TTL_S = 10.0
"""How long a tap stays active after the last poll."""
TAPS_MAX = 100


@dataclass(slots=True)
class _ActiveTap:
    """A tap and its buffered calls, numbered consecutively."""

    tap: Tap
    expiry: asyncio.TimerHandle
    last: int = 0
    calls: deque[TappedCall] = field(default_factory=lambda: deque(maxlen=CALLS_MAX))


class Taps:
    """The taps of one server. ``changed`` is called when one begins or ends."""

    def __init__(self, changed: Callable[[], None]) -> None:
        self._changed = changed
        self._open_taps: dict[str, _ActiveTap] = {}

    def wanted(self) -> tuple[Tap, ...]:
        """Return all taps."""
        return tuple(stored.tap for stored in self._open_taps.values())

    def take(self, calls: Sequence[TappedCall]) -> None:
        """Buffer calls for the taps that requested them."""
        for stored in self._open_taps.values():
            for call in calls:
                if matches(stored.tap, call):
                    stored.calls.append(call)
                    stored.last += 1

    def read(self, tap: Tap, after: int) -> tuple[tuple[TappedCall, ...], int]:
        """Return the calls after a sequence number, and the last number. Starts or renews the tap. Raises Busy."""
        existing = self._open_taps.get(tap.id)
        expiry = asyncio.get_running_loop().call_later(TAP_TTL_S, self._end, tap.id)
        if existing is None:
            if len(self._open_taps) >= TAPS_MAX:
                expiry.cancel()
                raise Busy(f"{TAPS_MAX} taps are already active: stop one of them")
            self._open_taps[tap.id] = _ActiveTap(tap, expiry)
            self._changed()
            return (), 0
        existing.expiry.cancel()
        existing.expiry = expiry
        fresh = min(existing.last - after, len(existing.calls)) if after <= existing.last else len(existing.calls)
        return tuple(existing.calls)[len(existing.calls) - fresh :], existing.last

    def _end(self, id: str) -> None:
        del self._open_taps[id]
        self._changed()

    def close(self) -> None:
        """End all taps."""
        for stored in self._open_taps.values():
            stored.expiry.cancel()
        self._open_taps.clear()
