"""The budget for the failures that moving calls between instances may cause. Pure.

The instances that receive the calls may have no room for them, and a slow response is better than none.
"""

from __future__ import annotations

from typing import Final

from proxy.clusters.call_stats import FAILURE_SAMPLES

ALLOWED_RATE: Final = 0.01
"""The fraction of the calls that may fail because calls are moved."""
BUDGET: Final = 4.0
"""The failures beyond that rate at which no call is moved any more."""
DEBT_MAX: Final = 5 * BUDGET
"""Calls in flight can overdraw the budget. Up to this much has to be paid back."""


class FailureBudget:
    """Compares the failures with those that round robin would have had."""

    def __init__(self) -> None:
        self._debt = 0.0
        self._usual_rate = 0.0
        """The failure rate of the unsuspected instances. It rises only while no calls are moved to them."""
        self._is_moving = False
        self.failure_rate = 0.0
        """Their current failure rate."""

    @property
    def used(self) -> float:
        """The part of the budget that is used up, from 0 to 1."""
        return min(1.0, self._debt / BUDGET)

    def update(self, failure_rate: float, *, is_moving: bool) -> None:
        """Record the current failure rate of the unsuspected instances, and whether calls are moved to them."""
        self._is_moving = is_moving
        self.failure_rate = failure_rate
        self._usual_rate = min(self._usual_rate, failure_rate)

    def record_call(self, *, failed: bool) -> None:
        """Record the outcome of a call to an unsuspected instance."""
        excess = (1.0 if failed else 0.0) - self._usual_rate
        if self._is_moving:
            self._add(excess - ALLOWED_RATE)
            return
        self._usual_rate += excess / FAILURE_SAMPLES
        if self._debt:
            self._add(-ALLOWED_RATE)

    def correct_call(self) -> None:
        """Record that such a call has failed after all."""
        if self._is_moving:
            self._add(1.0)
        else:
            self._usual_rate += 1.0 / FAILURE_SAMPLES

    def record_move(self, error_rate: float) -> None:
        """Record that a call was moved away from an instance. Its error rate is an estimate, so only half counts."""
        self._add(-error_rate / 2)

    def _add(self, failures: float) -> None:
        self._debt = min(DEBT_MAX, max(0.0, self._debt + failures))
