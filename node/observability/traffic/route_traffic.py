"""Request rates and latencies of a gateway's routes, computed from its counters. Pure: the time is passed in."""

from collections import deque
from collections.abc import Iterable, Sequence

from node.backend.protocol.reports import AgentTraffic, RouteTraffic
from node.observability.traffic.ledger import WINDOW_S
from raftstate.model.proxy.route_traffic import RouteCounts, histogram_sum, merged_route_counts
from raftstate.model.values.latency import LATENCY_BOUNDS_S, summed_latency

ROUTES_MAX = 2000
"""The maximum number of routes that an agent reports for one gateway."""
KNOWN_ROUTES_MAX = 5 * ROUTES_MAX
"""The maximum number of routes remembered for one gateway. Those that have been idle longest are dropped."""
REPORTS_MAX = 32


class RouteWindow:
    """The recent requests of one connected proxy, by route or by destination."""

    def __init__(self) -> None:
        self._totals: dict[tuple[str, str], tuple[RouteCounts, RouteCounts, float]] = {}
        """By listener and route: its last report, its increase since the first report, and when it last changed."""
        self._failed_at: dict[tuple[str, str], float] = {}
        self._increases: deque[tuple[float, float, list[RouteCounts]]] = deque(maxlen=REPORTS_MAX)
        """The start and end of each interval between two reports, and its requests."""
        self._reported_at: float | None = None

    def record(self, changed: Sequence[RouteCounts], now: float, at: float) -> None:
        """Record a report; the first one is only a baseline. ``now`` is monotonic time, ``at`` is wall-clock time."""
        increases = []
        for counts in changed[:KNOWN_ROUTES_MAX]:
            if len(counts.latency) not in (0, len(LATENCY_BOUNDS_S) + 1):
                continue  # from a release with different buckets
            key = (counts.listener, counts.route)
            zero = RouteCounts(counts.listener, counts.route)
            previous, total, _ = self._totals.pop(key, (zero, zero, 0.0))
            increase = counts.since(previous) if self._reported_at is not None else zero
            self._totals[key] = counts, total.plus(increase), at
            if increase.errors:
                self._failed_at[key] = at
            increases.append(increase)
        while len(self._totals) > KNOWN_ROUTES_MAX:
            oldest = next(iter(self._totals))
            del self._totals[oldest]
            self._failed_at.pop(oldest, None)
        if self._reported_at is not None:
            self._increases.append((self._reported_at, now, increases))
            while self._increases[0][1] <= now - WINDOW_S:
                self._increases.popleft()
        self._reported_at = now

    def rows(self) -> tuple[RouteTraffic, ...]:
        """Return the most recently used routes."""
        if not self._increases:
            return ()
        elapsed_s = max(self._increases[-1][1] - self._increases[0][0], 1e-3)
        summed = merged_route_counts(counts for _, _, increases in self._increases for counts in increases)
        window = {(counts.listener, counts.route): counts for counts in summed}
        rows = []
        for key, (_, total, changed_at) in list(self._totals.items())[-ROUTES_MAX:]:
            recent = window.get(key) or RouteCounts(*key)
            rates = (round(count / elapsed_s, 3) for count in (recent.requests, recent.errors, recent.client_errors))
            requests_per_s, errors_per_s, client_errors_per_s = rates
            rows.append(
                RouteTraffic(
                    *key,
                    calls=total.requests,
                    errors=total.errors,
                    calls_per_s=requests_per_s,
                    errors_per_s=errors_per_s,
                    client_errors_per_s=client_errors_per_s,
                    latency=recent.latency,
                    fine_latency=recent.fine_latency,
                    last_call=changed_at,
                    last_error=self._failed_at.get(key, 0.0),
                )
            )
        return tuple(rows)


def summed_traffic(rows: Sequence[RouteTraffic], listener: str = "", route: str = "") -> RouteTraffic:
    """Return the traffic of several routes or gateway instances as one row."""
    return RouteTraffic(
        listener,
        route,
        calls=sum(row.calls for row in rows),
        errors=sum(row.errors for row in rows),
        calls_per_s=round(sum(row.calls_per_s for row in rows), 3),
        errors_per_s=round(sum(row.errors_per_s for row in rows), 3),
        client_errors_per_s=round(sum(row.client_errors_per_s for row in rows), 3),
        latency=histogram_sum(row.latency for row in rows),
        fine_latency=summed_latency(row.fine_latency for row in rows),
        last_call=max((row.last_call for row in rows), default=0.0),
    )


def routes_by_gateway(reports: Iterable[AgentTraffic], gateway: str = "") -> dict[str, list[RouteTraffic]]:
    """Return the routes of one gateway or of all, summed over their instances.

    A gateway is omitted if none of its instances counts requests by route.
    """
    by_gateway: dict[str, dict[tuple[str, str], list[RouteTraffic]]] = {}
    for report in reports:
        for proxy in report.sidecars:
            if proxy.kind and proxy.observations is not None and gateway in ("", proxy.service):
                routes = by_gateway.setdefault(proxy.service, {})
                for row in proxy.routes:
                    routes.setdefault((row.listener, row.route), []).append(row)
    return {name: [summed_traffic(rows, *key) for key, rows in routes.items()] for name, routes in by_gateway.items()}
