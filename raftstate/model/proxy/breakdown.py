"""The calls to a service by subset, instance and route, as its callers and gateways count them. Pure.

Each attempt is a call here. So a retry hides no failure, and an instance that cannot be reached has figures too.
"""

from collections.abc import Iterable
from typing import Final

from raftstate.model.values.outcomes import Outcomes
from raftstate.model.wire import Wire

BY_SUBSET: Final = "subset"
BY_INSTANCE: Final = "instance"
BY_ROUTE: Final = "route"
OTHERS: Final = "(others)"
"""The name of the row that sums the instances or routes beyond `NAMES_MAX`."""
DENIED: Final = "(denied)"
"""Replaces the subset of a call that the intentions deny. No app has seen it, so it says nothing about a version."""
NAMES_MAX: Final = 100
ROWS_MAX: Final = 5000
"""The maximum number of rows that a proxy or an agent keeps and reports."""


class BreakdownRow(Wire, frozen=True):
    """The calls to one subset, instance or route of a service."""

    service: str
    by: str
    name: str
    """Empty for the calls that had no subset, instance or route."""
    outcomes: Outcomes


def instance_name(id: str, node: str) -> str:
    """Return the name of an instance's row. An ID is unique only on its node."""
    return f"{id} on {node}" if id and node else id


def node_in(name: str) -> str:
    """Return the node in an `instance_name`."""
    return name.rpartition(" on ")[2]


def merged_rows(rows: Iterable[BreakdownRow]) -> tuple[BreakdownRow, ...]:
    """Return one sum for each subset, instance and route. Named subsets come first, so that no limit drops them."""
    totals: dict[tuple[str, str, str], Outcomes] = {}
    for row in rows:
        key = (row.service, row.by, row.name)
        totals[key] = totals[key].plus(row.outcomes) if key in totals else row.outcomes
    merged = [BreakdownRow(*key, outcomes) for key, outcomes in totals.items()]
    merged.sort(key=lambda row: (row.by != BY_SUBSET, not row.name))
    return tuple(merged[:ROWS_MAX])
