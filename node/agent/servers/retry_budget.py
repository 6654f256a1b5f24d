"""Limits an agent's retries, so that they cannot keep overloaded servers overloaded. Pure: the time is passed in."""

from __future__ import annotations

RETRIES_MAX = 200.0
RETRIES_PER_S = 10.0
RETRIES_PER_SUCCESS = 0.1


class RetryBudget:
    """The retries that all requests of one agent share. Time and successful requests replenish it."""

    def __init__(self) -> None:
        self._balance = RETRIES_MAX
        self._updated_at = 0.0

    def record_success(self) -> None:
        """Record a request that a server has completed."""
        self._balance += RETRIES_PER_SUCCESS

    def withdraw(self, now: float) -> bool:
        """Spend one retry; return False if none is left."""
        self._balance = min(RETRIES_MAX, self._balance + (now - self._updated_at) * RETRIES_PER_S)
        self._updated_at = now
        if self._balance < 1:
            return False
        self._balance -= 1
        return True
