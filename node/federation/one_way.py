"""Detects a link that works only in one direction, as behind NAT or a firewall. Pure."""

from __future__ import annotations

import math

CONFIRM_S = 5.0
"""Longer than a dial and its backoff, so that a link that is just recovering does not count."""
PING_GAP_S_MAX = 3.0


class OneWayDetector:
    """Compares the other datacenter's pings with the state of this server's own connections to it."""

    def __init__(self) -> None:
        self._since = self._pinged_at = -math.inf

    def on_ping(self, now: float, *, is_up: bool) -> None:
        """Record a ping, and whether this server could reach its sender's datacenter at that time."""
        if is_up or now - self._pinged_at > PING_GAP_S_MAX:
            self._since = now
        self._pinged_at = now

    def is_confirmed(self, now: float) -> bool:
        """Whether pings keep arriving although the link is down."""
        return now - self._pinged_at <= PING_GAP_S_MAX and self._pinged_at - self._since >= CONFIRM_S
