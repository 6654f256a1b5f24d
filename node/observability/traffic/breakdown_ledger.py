"""An agent's record of its proxies' calls by subset, instance and route. Pure: the time is passed in."""

from collections import deque
from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from node.backend.protocol.reports import RecentBreakdown
from node.observability.traffic.ledger import WINDOW_S
from node.observability.traffic.route_traffic import REPORTS_MAX
from raftstate.model.proxy.breakdown import BY_SUBSET, ROWS_MAX, BreakdownRow, merged_rows
from raftstate.model.values.outcomes import Outcomes
from raftstate.model.values.pod_identity import may_be_mesh_name


class _Interval(NamedTuple):
    start: float
    end: float
    rows: Sequence[BreakdownRow]
    watched: Container[str]


class BreakdownWindow:
    """The recent calls of one connected proxy."""

    def __init__(self) -> None:
        self._intervals: deque[_Interval] = deque(maxlen=REPORTS_MAX)
        self._reported_at: float | None = None

    @property
    def has_started(self) -> bool:
        """Whether the proxy has sent its first report, whose calls may be of any age."""
        return self._reported_at is not None

    def record(self, rows: Sequence[BreakdownRow], watched: Container[str], now: float) -> None:
        """Record the calls since the previous report. ``now`` is monotonic time."""
        if self._reported_at is not None:
            self._intervals.append(_Interval(self._reported_at, now, rows[:ROWS_MAX], watched))
            while self._intervals[0].end <= now - WINDOW_S:
                self._intervals.popleft()
        self._reported_at = now

    def recent(self, watched: Container[str]) -> tuple[RecentBreakdown, ...]:
        """Return the calls to the services that someone watches, and to those that may be Kubernetes Services."""
        services = {row.service for interval in self._intervals for row in interval.rows}
        return tuple(self._calls_to(name) for name in sorted(services) if name in watched or may_be_mesh_name(name))

    def _calls_to(self, service: str) -> RecentBreakdown:
        """The intervals from before the service was watched are incomplete, and so are left out."""
        intervals = [item for item in self._intervals if service in item.watched] or self._intervals
        rows = merged_rows(row for item in intervals for row in item.rows if row.service == service)
        return RecentBreakdown(service, sum(item.end - item.start for item in intervals), rows)


class SubsetTotals:
    """The calls of all proxies to each named subset since the agent started."""

    def __init__(self) -> None:
        self._totals: dict[tuple[str, str], Outcomes] = {}
        """By service and subset, the least recently called first."""

    def record(self, rows: Iterable[BreakdownRow]) -> None:
        """Add a proxy's report."""
        for row in rows:
            if row.by == BY_SUBSET and row.name:
                key = (row.service, row.name)
                self._totals[key] = self._totals.pop(key, Outcomes()).plus(row.outcomes)
        while len(self._totals) > ROWS_MAX:
            del self._totals[next(iter(self._totals))]

    def rows(self) -> tuple[BreakdownRow, ...]:
        """Return the totals."""
        return tuple(BreakdownRow(service, BY_SUBSET, name, total) for (service, name), total in self._totals.items())
