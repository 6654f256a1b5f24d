"""Notices an app that connects to an HTTP upstream and never sends anything. Pure: the time is passed in.

The client of a protocol in which the server speaks first, such as MySQL, waits like that. So do port probes and pools
that connect in advance, and therefore nothing is reported once the app has sent a byte.
"""

from collections.abc import Iterable, Iterator

from proxy.telemetry.failures import FailureLog
from raftstate.model.proxy.observations import NO_REQUEST_SENT, OUTBOUND, STALLED, FailureStreak

WAIT_MIN_S = 0.25
"""A client that leaves sooner has only tested the port."""


class SilentClients:
    """The connections to one upstream, since its protocol became HTTP."""

    def __init__(self) -> None:
        self.has_sent = False
        """Whether any of them has carried data."""
        self._longest_wait_s = 0.0
        """Since the last tick."""
        self._ticks = FailureLog()
        """Those at which a client was waiting, or had just given up."""

    def record(self, received: int, age_s: float) -> None:
        """Record a connection that has closed, or is still open."""
        if received:
            self.has_sent = True
        else:
            self._longest_wait_s = max(self._longest_wait_s, age_s)

    def tick(self, open_connections: Iterable[tuple[int, float]], now: float) -> None:
        """Call this every second, with the arguments of `record`. ``now``: seconds since the epoch."""
        for received, age_s in open_connections:
            self.record(received, age_s)
        if self._longest_wait_s >= WAIT_MIN_S:
            text = f"a connection has been silent for {self._longest_wait_s:.1f} s"
            self._ticks.add(STALLED, NO_REQUEST_SENT, text, self._ticks.by_reason.total() + 1, now)
        self._longest_wait_s = 0.0

    def streaks(self, now: float, source: str, destination: str, upstream: str) -> Iterator[FailureStreak]:
        """Yield the streak of waiting clients, if there is one."""
        if not self.has_sent:
            yield from self._ticks.streaks(
                self._ticks.by_reason.total(), now, OUTBOUND, source, destination, upstream
            )
