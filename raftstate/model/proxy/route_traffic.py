"""The requests that an ingress gateway counts for each route, and that any proxy counts for each destination."""

from collections.abc import Iterable, Sequence
from itertools import zip_longest

from raftstate.model.values.latency import NO_LATENCY, Histogram
from raftstate.model.wire import Wire

NO_ROUTE = ""
"""The route name for requests that matched no route, and for the connections of a TCP listener."""
BY_DESTINATION = ""
"""The ``listener`` value of per-destination counts. In those, ``route`` holds the destination service."""


class RouteCounts(Wire, frozen=True, omit_defaults=True):
    """The requests to one route at one listener, since the gateway started."""

    listener: str
    route: str = NO_ROUTE
    """The name of an ``http-route``, or of a service of an ``ingress-gateway``."""
    requests: int = 0
    errors: int = 0
    """Requests with a 5xx status, a failing gRPC status, or no complete response."""
    client_errors: int = 0
    """Requests with a 4xx status."""
    latency: tuple[int, ...] = ()
    """Request counts per latency bucket; empty for TCP."""
    fine_latency: Histogram = NO_LATENCY
    """The same requests in fine buckets."""

    def plus(self, other: RouteCounts) -> RouteCounts:
        """Return the sum of both counts."""
        return RouteCounts(
            self.listener,
            self.route,
            self.requests + other.requests,
            self.errors + other.errors,
            self.client_errors + other.client_errors,
            histogram_sum((self.latency, other.latency)),
            self.fine_latency.plus(other.fine_latency),
        )

    def since(self, earlier: RouteCounts) -> RouteCounts:
        """Return the increase since an earlier report. For a counter that was reset, the increase is 0."""
        return RouteCounts(
            self.listener,
            self.route,
            max(0, self.requests - earlier.requests),
            max(0, self.errors - earlier.errors),
            max(0, self.client_errors - earlier.client_errors),
            tuple(max(0, new - old) for new, old in zip_longest(self.latency, earlier.latency, fillvalue=0)),
            self.fine_latency.since(earlier.fine_latency),
        )


def histogram_sum(histograms: Iterable[Sequence[int]]) -> tuple[int, ...]:
    """Add histograms bucket by bucket."""
    return tuple(map(sum, zip_longest(*histograms, fillvalue=0)))


def merged_route_counts(parts: Iterable[RouteCounts]) -> tuple[RouteCounts, ...]:
    """Return one sum for each listener and route."""
    totals: dict[tuple[str, str], RouteCounts] = {}
    for counts in parts:
        key = (counts.listener, counts.route)
        totals[key] = totals[key].plus(counts) if key in totals else counts
    return tuple(totals.values())
