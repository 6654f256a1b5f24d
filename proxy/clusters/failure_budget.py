"""The budget for the failures that moving calls between instances may cause. Pure.

The instances that receive the calls may have no room for them, and a slow response is better than none. Each failure
at such an instance adds to a debt, and every call repays a little. The higher the debt, the fewer calls are moved.
"""

from typing import Final

ALLOWED_RATE: Final = 0.005
"""The fraction of the calls that may fail because calls are moved."""
USUAL_RATE_MARGIN: Final = 0.5
"""The rate of the errors that all instances have is an estimate, so this part of it is allowed in addition."""
BUDGET: Final = 4.0
"""The debt at which no call is moved any more. One further failure is remembered."""


class FailureBudget:
    """Limits the failures beyond those that round robin would have had."""

    def __init__(self) -> None:
        self.usual_rate = 0.0
        """The error rate that even the best instance has."""
        self._debt = 0.0

    @property
    def used(self) -> float:
        """The part of the budget that is used up, from 0 to 1."""
        return min(1.0, self._debt / BUDGET)

    def record_call(self) -> None:
        """Record a call to any instance."""
        if self._debt:
            self._repay(ALLOWED_RATE + USUAL_RATE_MARGIN * self.usual_rate)

    def excuse_usual_errors(self) -> None:
        """Record that the call went to an instance that has received moved calls, where any failure counts."""
        if self._debt:
            self._repay(self.usual_rate)

    def record_failure(self) -> None:
        """Record a failure at an instance that has received moved calls."""
        self._debt = min(BUDGET + 1.0, self._debt + 1.0)

    def record_move(self, error_rate: float) -> None:
        """Record that a call was moved away from an instance, where it might have failed."""
        if self._debt and error_rate > self.usual_rate:
            self._repay(error_rate - self.usual_rate)

    def _repay(self, failures: float) -> None:
        self._debt = max(0.0, self._debt - failures)
