"""The budget for the failures that moving calls between instances may cause. Pure.

The instances that receive the calls may have no room for them, and a slow response is better than none.
"""

from __future__ import annotations

from typing import Final

from proxy.clusters.call_stats import FAILURE_SAMPLES, RATE_NOISE

ALLOWED_RATE: Final = 0.01
"""The fraction of the calls that may fail because calls are moved."""
BUDGET: Final = 4.0
"""The failures beyond that rate at which no call is moved any more."""
DEBT_MAX: Final = 5 * BUDGET
"""Calls in flight can overdraw the budget. Up to this much has to be paid back."""
AFTEREFFECT_CALLS: Final = 8
"""This many calls still count after the last moved one, which may have taken their places."""


class FailureBudget:
    """Compares the failures with those that round robin would have had."""

    def __init__(self) -> None:
        self._debt = 0.0
        self._usual_rate = 0.0
        """The failure rate that most unsuspected instances share. It rises only while no calls are moved to them."""
        self._is_moving = False
        self._aftereffect_calls = 0
        self.failure_rate = 0.0
        """Their current average."""

    @property
    def used(self) -> float:
        """The part of the budget that is used up, from 0 to 1."""
        return min(1.0, self._debt / BUDGET)

    def update(self, failure_rates: list[float], *, is_moving: bool) -> None:
        """Record the failure rate of each unsuspected instance, and whether calls are moved to them."""
        self._is_moving = is_moving
        self.failure_rate = sum(failure_rates) / len(failure_rates)
        self._usual_rate = min(self._usual_rate, _shared_rate(failure_rates))

    def record_call(self, *, failed: bool) -> None:
        """Record the outcome of a call to an unsuspected instance."""
        excess = (1.0 if failed else 0.0) - self._usual_rate
        if self._is_moving or self._aftereffect_calls:
            self._aftereffect_calls = max(0, self._aftereffect_calls - 1)
            self._add(excess - ALLOWED_RATE)
            return
        self._usual_rate += excess / FAILURE_SAMPLES
        if self._debt:
            self._add(-ALLOWED_RATE)

    def correct_call(self) -> None:
        """Record that such a call has failed after all."""
        if self._is_moving or self._aftereffect_calls:
            self._add(1.0)
        else:
            self._usual_rate += 1.0 / FAILURE_SAMPLES

    def record_move(self, error_rate: float) -> None:
        """Record that a call was moved away from an instance. Its error rate is an estimate, so only half counts."""
        self._aftereffect_calls = AFTEREFFECT_CALLS
        self._add(-error_rate / 2)

    def _add(self, failures: float) -> None:
        self._debt = min(DEBT_MAX, max(0.0, self._debt + failures))


def _shared_rate(rates: list[float]) -> float:
    """Return the average without the outliers, or one instance's failures would excuse those of all others."""
    lower_median = sorted(rates)[(len(rates) - 1) // 2]
    shared = [rate for rate in rates if rate <= lower_median + RATE_NOISE]
    return sum(shared) / len(shared)
