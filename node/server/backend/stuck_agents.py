"""Finds the client agents that send heartbeats, but get no changes from this server. Pure.

It needs nothing from the agent, so it also covers one that waits for the indexes of a lost cluster.
"""

from typing import NamedTuple

STUCK_AFTER_S = 10.0
RETRY_S_MAX = 8.0
"""An agent repeats a failed subscription or cached query within this time."""


class _Streak(NamedTuple):
    first_at: float
    last_at: float
    error: str


class StuckAgents:
    """The recent failures of each agent's subscriptions and stale reads."""

    def __init__(self) -> None:
        self._streaks: dict[str, _Streak] = {}
        """In the order of their last failure."""

    def record_failure(self, node: str, error: str, now: float) -> None:
        """Record that this server could not serve an agent."""
        self._expire(now)
        earlier = self._streaks.pop(node, None)
        self._streaks[node] = _Streak(earlier.first_at if earlier else now, now, error)

    def problem_of(self, node: str, now: float) -> str:
        """Return an agent's last error if it is stuck, or else an empty string."""
        self._expire(now)
        streak = self._streaks.get(node)
        return streak.error if streak and streak.last_at - streak.first_at >= STUCK_AFTER_S else ""

    def _expire(self, now: float) -> None:
        while self._streaks:
            node, streak = next(iter(self._streaks.items()))
            if now - streak.last_at <= RETRY_S_MAX:
                return
            del self._streaks[node]
