"""How a number of calls ended: their errors and their latency. Pure."""

from raftstate.model.values.latency import NO_LATENCY, Histogram
from raftstate.model.wire import Wire


class Outcomes(Wire, frozen=True, omit_defaults=True):
    """A number of calls, and how they ended."""

    calls: int = 0
    errors: int = 0
    """Like the next field, as `proxy.http.outcomes` classifies them."""
    client_errors: int = 0
    latency: Histogram = NO_LATENCY
    """Of the HTTP requests for which an instance was tried, including those that failed."""

    def plus(self, other: Outcomes) -> Outcomes:
        """Return the sum of both."""
        return Outcomes(
            self.calls + other.calls,
            self.errors + other.errors,
            self.client_errors + other.client_errors,
            self.latency.plus(other.latency),
        )

    def since(self, earlier: Outcomes) -> Outcomes:
        """Return the increase since an earlier state. For a counter that was reset, the increase is 0."""
        return Outcomes(
            max(0, self.calls - earlier.calls),
            max(0, self.errors - earlier.errors),
            max(0, self.client_errors - earlier.client_errors),
            self.latency.since(earlier.latency),
        )
