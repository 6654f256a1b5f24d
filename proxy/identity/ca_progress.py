"""How far a proxy's own certificates prove that the CA has worked. Pure.

A peer whose certificate expired before the CA last worked could have renewed it. One whose certificate expired later
may only be waiting for the servers, like this proxy. Only the dates of certificates are compared, so that a wrong
clock on this host cannot end a session.
"""

from collections import deque

RENEWAL_GRACE_S = 35.0
"""How much later than this proxy a peer may get its certificate after an outage. Agents retry at least every 30 s."""
BACKDATED_S_MAX = 300.0
"""The CA backdates a leaf by a quarter of its lifetime, and at most by this."""


def issue_time_s(not_before_s: float, not_after_s: float) -> float:
    """Return when the CA has signed a leaf with this validity period, by its own clock."""
    return not_before_s + min(BACKDATED_S_MAX, (not_after_s - not_before_s) / 4)


class CaProgress:
    """Follows the proxy's own certificate."""

    def __init__(self) -> None:
        self.worked_at_s = 0.0
        """The issue time of the latest certificate that was received at least `RENEWAL_GRACE_S` ago."""
        self._current_s = 0.0
        self._recent: deque[tuple[float, float]] = deque()
        """For each later certificate: the monotonic time at which it was received, and its issue time."""

    def observe(self, issued_s: float, now: float) -> bool:
        """Record the current certificate's issue time. Return whether `worked_at_s` has advanced.

        ``now`` is monotonic. If the CA's clock was set back, the earlier certificates prove no more than this one.
        """
        if issued_s != self._current_s:
            self._current_s = issued_s
            self._recent.append((now, issued_s))
        before_s = self.worked_at_s
        while self._recent and self._recent[0][0] + RENEWAL_GRACE_S <= now:
            _, self.worked_at_s = self._recent.popleft()
        self.worked_at_s = min(self.worked_at_s, issued_s)
        return self.worked_at_s > before_s
