"""Views: a query's value as keyed rows, and the difference between two such values. Pure.

The state machine's rows are immutable and replaced whole, so an unchanged row is the same object and is compared by
identity. Only rows that a query builds (an instance with its checks) are compared field by field.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from node.backend.acl.queries import SEPARATOR, SINGLE_ROW_KEY, query_spec
from node.backend.interface import ViewEvent
from raftstate.model.proxy.plan import ROW_PREFIXES, Plan, without_tables

Rows = dict[str, Any]


def rows_of(name: str, value: Any) -> Rows:
    """Split a query's value into rows by key.

    A list whose query has a known row key gives one row each; a list of services gives one row per service; any
    other value is a single row under :data:`SINGLE_ROW_KEY` (no row at all when it is None).
    """
    if value is None:
        return {}
    key = query_spec(name).row_key
    if key is not None and isinstance(value, (list, tuple)):
        return {key(row): row for row in value}
    if name in ("catalog.services", "catalog.service_names") and isinstance(value, Mapping):
        return dict(value)
    if name == "gateway.plan":
        return plan_rows(value)
    return {SINGLE_ROW_KEY: value}


def plan_rows(plan: Plan) -> Rows:
    """Split a plan into a row for each route, node, target and start node, and one for the rest."""
    rows: Rows = {SINGLE_ROW_KEY: without_tables(plan)}
    for table, name in ROW_PREFIXES.items():
        prefix = name + SEPARATOR
        rows.update({prefix + key: value for key, value in getattr(plan, table).items()})
    return rows


def apply_changes(rows: Rows, changed: Mapping[tuple[str, ...], Any]) -> tuple[Rows, tuple[str, ...]]:
    """Apply changed rows (None if removed) to a view's rows; return the delta, as `difference` does."""
    upserts: Rows = {}
    deletes = []
    for key_parts, row in changed.items():
        key = SEPARATOR.join(key_parts)
        old = rows.get(key)
        if row is None:
            if rows.pop(key, None) is not None:
                deletes.append(key)
        elif old != row:
            rows[key] = row
            upserts[key] = row
    return upserts, tuple(deletes)


def difference(before: Rows, after: Rows) -> tuple[Rows, tuple[str, ...]]:
    """Return (rows to put, keys to drop) that turn `before` into `after`."""
    upserts = {
        key: row
        for key, row in after.items()
        if (old := before.get(key, msgspec.UNSET)) is not row and not (type(old) is type(row) and old == row)
    }
    deletes = tuple(key for key in before if key not in after)
    return upserts, deletes


def merge(rows: Rows, event: ViewEvent) -> Rows:
    """Return `rows` after `event`."""
    if event.reset:
        return dict(event.upserts)
    merged = {**rows, **event.upserts}
    for key in event.deletes:
        merged.pop(key, None)
    return merged


def as_delta(rows: Rows, event: ViewEvent) -> ViewEvent | None:
    """Convert a reset to a delta against `rows`; None if nothing changes. A delta is returned unchanged."""
    if not event.reset:
        return event
    upserts, deletes = difference(rows, dict(event.upserts))
    if not upserts and not deletes:
        return None
    return ViewEvent(event.index, False, upserts, deletes)


def canonical(name: str, params: Mapping[str, Any] | None) -> str:
    """Return the key of a shared view: the same string for equal queries, regardless of parameter order."""
    return name + SEPARATOR + _encode_sorted(params or {}).decode()


def split_canonical(key: str) -> tuple[str, str]:
    """Return the query of a shared view, and its parameters as JSON."""
    name, _, params = key.partition(SEPARATOR)
    return name, params


def _plain(value: Any) -> Any:
    if isinstance(value, str):
        return str(value)
    return dict(value) if isinstance(value, Mapping) else list(value)


_encode_sorted = msgspec.json.Encoder(enc_hook=_plain, order="deterministic").encode
