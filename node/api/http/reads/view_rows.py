"""The rows of a view as a query's result, for ``?cached`` reads."""

from collections.abc import Callable, Sequence
from operator import attrgetter, itemgetter
from typing import Any, cast

import msgspec

from node.backend.fairness.pages import PagedRows, paginate
from node.backend.fairness.scheduler import BATCH_ROWS, batches
from node.backend.state_reads.large_results import LargeResults, Version
from node.backend.state_reads.live_views import View
from node.backend.state_reads.views import canonical
from raftstate.model.rows.catalog import CatalogService, Check, InstanceHealth, Node
from raftstate.model.rows.intention import Intention

Order = tuple[Any, Callable[[Any], Any]]
"""The type of a row, and its sort key."""

_INSTANCES: Order = (InstanceHealth, attrgetter("service.id", "service.node"))
_CHECKS: Order = (Check, attrgetter("node", "check_id"))
_INTENTIONS: Order = (Intention, lambda row: (-row.precedence, row.destination_name, row.source_name))
_FLAT_INSTANCES: Order = (CatalogService, attrgetter("service_id", "node"))
_ORDERS: dict[str, Order] = {
    "catalog.nodes": (Node, attrgetter("node")),
    "catalog.service": _FLAT_INSTANCES,
    "catalog.connect": _FLAT_INSTANCES,
    "health.service": _INSTANCES,
    "health.connect": _INSTANCES,
    "health.node": _CHECKS,
    "health.checks": _CHECKS,
    "health.state": _CHECKS,
    "intentions.list": _INTENTIONS,
    "intentions.match": _INTENTIONS,
}
"""A view has its rows in the order of their arrival."""


async def view_rows(view: View, large: LargeResults) -> tuple[list[Any], int]:
    """Return a view's rows in the order of its query, and their index."""
    order = _ORDERS.get(view.name)
    if len(view.rows) <= BATCH_ROWS:
        if order is None:
            return list(view.rows.values()), view.rows_index
        return view.memo("sorted", lambda: sorted(view.typed(order[0]), key=order[1])), view.rows_index

    async def load(previous: PagedRows | None) -> Version:
        index = view.rows_index
        updates = view.updates
        rows = list(view.rows.values())
        if order is not None:
            rows = await sorted_rows(rows, *order)
        return Version(await paginate(rows, previous), index, updates)

    version = await large.get(canonical(view.name, view.params), view, view.updates, load)
    return version.rows, version.index


def typed_rows[T](rows: Sequence[Any], kind: type[T]) -> Sequence[T]:
    """Return rows as model values, which they may be already."""
    return rows if not rows or type(rows[0]) is kind else msgspec.convert(rows, cast(Any, list)[kind])


async def sorted_rows[T](rows: Sequence[Any], kind: type[T], key: Callable[[T], Any]) -> list[T]:
    """Return rows as model values in a stable order. The keys are computed in slices."""
    keyed = [(key(row), row) async for batch in batches(rows) for row in typed_rows(batch, kind)]
    keyed.sort(key=itemgetter(0))
    return [row for _, row in keyed]
