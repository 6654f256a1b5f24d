"""Taps on a server: live calls that a user is watching, buffered until they are read.

A tap stays active while a client polls it; each poll renews it on all servers. Agents learn about taps from the
response to their traffic report, which is sent immediately when taps change.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

import msgspec

from node.backend.protocol.reports import CALLS_MAX
from node.errors import Busy
from raftstate.model.proxy.traffic import Tap, TappedCall, matches

TAP_TTL_S = 10.0
"""How long a tap stays active after the last poll."""
TAPS_MAX = 100


class _ActiveTap(msgspec.Struct):
    """A tap and its buffered calls, numbered consecutively."""

    tap: Tap
    expiry: asyncio.TimerHandle
    last: int = 0
    calls: deque[TappedCall] = msgspec.field(default_factory=lambda: deque(maxlen=CALLS_MAX))


class Taps:
    """The taps of one server. ``on_change`` is called when one begins or ends."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._taps: dict[str, _ActiveTap] = {}

    def active(self) -> tuple[Tap, ...]:
        """Return all taps."""
        return tuple(active.tap for active in self._taps.values())

    def record(self, calls: Sequence[TappedCall]) -> None:
        """Buffer calls for the taps that requested them."""
        for active in self._taps.values():
            for call in calls:
                if matches(active.tap, call):
                    active.calls.append(call)
                    active.last += 1

    def read(self, tap: Tap, after: int) -> tuple[tuple[TappedCall, ...], int]:
        """Return the calls after a sequence number, and the last number. Starts or renews the tap. Raises Busy."""
        existing = self._taps.get(tap.id)
        expiry = asyncio.get_running_loop().call_later(TAP_TTL_S, self._expire, tap.id)
        if existing is None:
            if len(self._taps) >= TAPS_MAX:
                expiry.cancel()
                raise Busy(f"{TAPS_MAX} taps are already active: stop one of them")
            self._taps[tap.id] = _ActiveTap(tap, expiry)
            self._on_change()
            return (), 0
        existing.expiry.cancel()
        existing.expiry = expiry
        unread = min(existing.last - after, len(existing.calls)) if after <= existing.last else len(existing.calls)
        return tuple(existing.calls)[len(existing.calls) - unread :], existing.last

    def _expire(self, id: str) -> None:
        del self._taps[id]
        self._on_change()

    def close(self) -> None:
        """End all taps."""
        for active in self._taps.values():
            active.expiry.cancel()
        self._taps.clear()
