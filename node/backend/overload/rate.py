"""A rate limit that falls on the callers who exceed it. Pure: the time is passed in."""

from collections.abc import Hashable

from proxy.limits.token_bucket import TokenBucket

WINDOW_S = 10.0
CALLERS_MAX = 4096


class SharedRate:
    """A token bucket for all callers together.

    A greedy caller keeps a plain bucket empty for everyone. Here, a caller that asks for less than an equal share may
    overdraw it, and the greedy ones wait until that is paid back. The total rate stays the same.
    """

    def __init__(self, per_s: float, burst: float) -> None:
        self.per_s = per_s
        self._bucket = TokenBucket(burst, per_s)
        self._attempts: dict[Hashable, int] = {}
        """By caller, in about the last `WINDOW_S`."""
        self._period = 0

    def admits(self, caller: Hashable, now: float) -> bool:
        """Count a request, and return whether it is within the limit."""
        attempts = self._count(caller, now)
        per_window = self.per_s * WINDOW_S
        is_modest = len(self._attempts) > 1 and attempts < per_window / len(self._attempts)
        return self._bucket.take(now, overdraft=per_window if is_modest else 0.0)

    def _count(self, caller: Hashable, now: float) -> int:
        """Add an attempt, and return the caller's earlier ones. All counts are halved twice per window."""
        period = int(2 * now / WINDOW_S)
        if halvings := period - self._period:
            self._attempts = {key: left for key, count in self._attempts.items() if (left := count >> halvings)}
            self._period = period
        earlier = self._attempts.get(caller, 0)
        if earlier or len(self._attempts) < CALLERS_MAX:
            self._attempts[caller] = earlier + 1
        return earlier
