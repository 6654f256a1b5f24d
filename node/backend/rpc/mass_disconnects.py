"""Detects mass disconnects. Many connections breaking within seconds indicate a problem with the network or a server,
not with their agents. Pure: the time is passed in."""

from collections import deque

WINDOW_S = 5.0
LOSSES_MIN = 16
LOSSES_SHARE = 0.1


class ConnectionLosses:
    """The times of recent disconnects."""

    def __init__(self) -> None:
        self._times: deque[float] = deque()

    def record(self, now: float) -> None:
        """Record one disconnect."""
        self._times.append(now)

    def is_mass_disconnect(self, now: float, still_open: int) -> bool:
        """Whether at least `LOSSES_MIN` connections, and a tenth of all, broke within `WINDOW_S`.

        ``still_open``: the number of connections that are open.
        """
        while self._times and now - self._times[0] > WINDOW_S:
            self._times.popleft()
        lost = len(self._times)
        return lost >= LOSSES_MIN and lost >= LOSSES_SHARE * (lost + still_open)
