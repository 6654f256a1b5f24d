"""The observer behind ``lictor tap``. It is installed only while someone is watching."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

import msgspec

from proxy.telemetry.access_log import Entry, LineClock
from raftstate.model.traffic import Tap, TappedCall, matches

CALLS_PER_S = 200
"""Maximum calls per second that one process reports; nobody can read more."""

OnCall = Callable[[TappedCall], None]


class CallTap:
    """Passes the calls that one of ``taps`` matches to ``take``."""

    def __init__(self, taps: Sequence[Tap], take: OnCall) -> None:
        self._taps, self._take = taps, take
        self._clock = LineClock()
        self._second = self._passed = self._missed = 0

    def observe(self, entry: Entry) -> None:
        """Report a finished call if it matches."""
        now_ns = time.time_ns()
        call = TappedCall(
            time=self._clock.text(now_ns),
            source=entry.source,
            source_instance=entry.source_instance,
            destination=entry.destination,
            instance=entry.instance,
            protocol=entry.protocol,
            method=entry.method,
            path=entry.path,
            status=entry.code,
            outcome=entry.origin,
            duration_ms=round(entry.seconds * 1000, 3),
        )
        if not any(matches(tap, call) for tap in self._taps):
            return
        second = now_ns // 1_000_000_000
        if second != self._second:
            self._second, self._passed = second, 0
        if self._passed >= CALLS_PER_S:
            self._missed += 1
            return
        self._passed += 1
        missed, self._missed = self._missed, 0
        self._take(msgspec.structs.replace(call, missed=missed) if missed else call)
