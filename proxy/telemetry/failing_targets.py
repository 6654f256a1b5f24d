"""Tracks the names and addresses for which every recent attempt has failed. Pure: the time is passed in."""

from raftstate.model.proxy.observations import ERROR_CHARS, TARGET_CHARS, TARGETS_MAX, FailureStreak

CURRENT_S = 20.0
"""A streak is reported for this long after its last failure."""
STREAK_GAP_S = 120.0
"""A longer time without a failure ends a streak."""
TRACKED_MAX = 256
"""Beyond this many streaks, the one that has been idle longest is dropped."""


class FailingTargets:
    """A streak for each key, which one success ends. Times are seconds since the epoch."""

    def __init__(self) -> None:
        self._streaks: dict[str, FailureStreak] = {}

    def failed(self, key: str, target: str, reason: str, now: float, detail: str = "") -> None:
        """Record a failure. A ``target`` that only adds a search domain to the streak's keeps its name."""
        old = self._streaks.pop(key, None)
        if old is None or now - old.last > STREAK_GAP_S:
            old = FailureStreak(reason, destination=target, since=now)
        elif target.startswith(f"{old.destination}."):
            target, reason = old.destination, old.reason
        self._streaks[key] = FailureStreak(
            reason,
            destination=target[:TARGET_CHARS],
            count=old.count + 1,
            since=old.since,
            last=now,
            sample=detail[:ERROR_CHARS],
        )
        if len(self._streaks) > TRACKED_MAX:
            del self._streaks[next(iter(self._streaks))]

    def succeeded(self, key: str) -> None:
        """End the streak of a key."""
        self._streaks.pop(key, None)

    def report(self, now: float) -> tuple[FailureStreak, ...]:
        """Return the longest current streaks."""
        current = (streak for streak in self._streaks.values() if now - streak.last <= CURRENT_S)
        return tuple(sorted(current, key=lambda streak: -streak.count)[:TARGETS_MAX])
