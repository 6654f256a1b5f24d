"""Tells whether a listener's failed handshakes and malformed requests may come from its real clients.

Scanners cause the same failures at any public port, and at an idle listener they are all of its traffic. Real clients
are suspected only if the failures take the place of successful traffic. Pure: the time is passed in.
"""

from collections import deque

from raftstate.model.proxy.observations import REGRESSION_S

STEADY_TICKS, STEADY_S = 3, 15.0
"""Traffic is steady if it succeeded in this many ticks of this period."""
PAUSE_S = 60.0
"""An outage is over when failures pause for this long."""
IN_FLIGHT_S = 2.0
"""Calls that succeed this soon after a change may have started before it."""


class ServedTraffic:
    """The recent successes of one listener."""

    def __init__(self) -> None:
        self._total = 0
        self._served_at: deque[float] = deque(maxlen=STEADY_TICKS)
        self._changed_at: float | None = None
        """The time of a change to the listener that no success has followed."""
        self._outage_until = 0.0

    def record(self, total: int, now: float) -> None:
        """Record the running total of successful traffic, about once a second."""
        if total > self._total:
            self._served_at.append(now)
            self._outage_until = 0.0
            if self._changed_at is not None and now - self._changed_at > IN_FLIGHT_S:
                self._changed_at = None
        self._total = total

    def listener_changed(self, now: float) -> None:
        """Record a change to the listener's settings."""
        if self._served_at and now - self._served_at[-1] < REGRESSION_S:
            self._changed_at = now

    def record_failure(self, now: float) -> bool:
        """Record a failure. Return whether it follows steady traffic, or a change to a listener that was in use."""
        was_steady = len(self._served_at) == STEADY_TICKS and now - self._served_at[0] < STEADY_S
        follows_change = self._changed_at is not None and now - self._changed_at < REGRESSION_S
        if was_steady or follows_change or now < self._outage_until:
            self._outage_until = now + PAUSE_S
            return True
        return False
