"""Detects mass disconnects. Many connections breaking within seconds indicate a problem with the network or a server,
not with their agents. Pure: times are arguments."""

from __future__ import annotations

from collections import deque

LOSSES_S, LOSSES_MIN, LOSSES_SHARE = 5.0, 16, 0.1


class ConnectionLosses:
    """The times of recent disconnects."""

    def __init__(self) -> None:
        self._at: deque[float] = deque()

    def note(self, now: float) -> None:
        """Record one disconnect."""
        self._at.append(now)

    def many(self, now: float, left: int) -> bool:
        """Whether at least `LOSSES_MIN` connections, and a tenth of all, broke within `LOSSES_S`.

        ``left``: the number of connections that are open.
        """
        while self._at and now - self._at[0] > LOSSES_S:
            self._at.popleft()
        lost = len(self._at)
        return lost >= LOSSES_MIN and lost >= LOSSES_SHARE * (lost + left)
