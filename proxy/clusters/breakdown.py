"""Counts a cluster's attempts by subset, instance and route; see `raftstate.model.proxy.breakdown`.

Each report takes the counts, so nothing remains of the instances and routes that are gone.
"""

from typing import Final

from proxy.clusters.balancer import Balancer
from proxy.http.counters import RouteCounters
from proxy.http.outcomes import CLIENT_ERROR
from raftstate.model.proxy.breakdown import BY_INSTANCE, BY_ROUTE, BY_SUBSET, DENIED, NAMES_MAX, OTHERS, BreakdownRow

SUBSETS_MAX: Final = 1024
"""More than a resolver can define."""


class _Table:
    """The counters of a service's subsets, instances or routes."""

    def __init__(self, names_max: int) -> None:
        self._names_max = names_max
        self._counters: dict[str, RouteCounters] = {}

    def add(self, name: str, outcome: int, bucket: int) -> None:
        counters = self._counters.get(name)
        if counters is None:
            is_full = len(self._counters) >= self._names_max
            counters = self._counters.setdefault(OTHERS if is_full else name, RouteCounters())
        counters.add(outcome, bucket)

    def rows(self, service: str, by: str) -> list[BreakdownRow]:
        return [BreakdownRow(service, by, name, counters.outcomes()) for name, counters in self._counters.items()]


class _ServiceTables:
    def __init__(self) -> None:
        self.subsets = _Table(SUBSETS_MAX)
        self.instances = _Table(NAMES_MAX)
        self.routes = _Table(NAMES_MAX)


class BreakdownCounters:
    """The attempts since the last report."""

    def __init__(self) -> None:
        self._services: dict[str, _ServiceTables] = {}

    def add(
        self, target: Balancer, instance: str, route: str, outcome: int, bucket: int, is_denied: bool = False
    ) -> None:
        """Count an attempt. ``outcome`` and ``bucket`` are as in `RouteCounters.add`."""
        tables = self._services.get(target.service)
        if tables is None:
            if not target.service:
                return
            tables = self._services[target.service] = _ServiceTables()
        is_set_aside = is_denied and outcome == CLIENT_ERROR  # an app can send the mark, but not hide errors with it
        tables.subsets.add(DENIED if is_set_aside and target.subset else target.subset, outcome, bucket)
        tables.instances.add(instance, outcome, bucket)
        tables.routes.add(route, outcome, bucket)

    def take(self) -> list[BreakdownRow]:
        """Return the counts, and start again from zero."""
        rows: list[BreakdownRow] = []
        for service, tables in self._services.items():
            rows += tables.subsets.rows(service, BY_SUBSET)
            rows += tables.instances.rows(service, BY_INSTANCE)
            rows += tables.routes.rows(service, BY_ROUTE)
        self._services.clear()
        return rows
