"""Reads the routing plan from a view. A server sends a plan as one row, or as many rows for a gateway's listener."""

from __future__ import annotations

from typing import Any

import msgspec

from node.access.queries import SEPARATOR, SINGLE_ROW_KEY
from node.reads.live_views import View
from raftstate.chain.flat_plan import flat_plan
from raftstate.model.keyed_changes import changed_items, with_items
from raftstate.model.plan import ROW_PREFIXES, TABLES, Plan

_TABLE_BY_PREFIX = {prefix: table for table, prefix in ROW_PREFIXES.items()}


class PlanView:
    """Assembles a plan from its rows. Parts that have not changed keep their object identity."""

    def __init__(self, view: View) -> None:
        self.view = view
        self._rows: dict[str, Any] = {}
        self._tables: dict[str, dict[str, Any]] = {table: {} for table in TABLES}
        self._plan: Plan | None = None

    def plan(self, *, flat: bool) -> Plan | None:
        """Return the plan; None while it is not known. ``flat`` selects the form for 0.3.0 gateways."""
        if (rows := self.view.mapped("plan", _decode_row)) is not self._rows:
            self._assemble(rows)
        plan = self._plan
        return self.view.memo("flat", lambda: flat_plan(plan)) if flat and plan is not None else plan

    def _assemble(self, rows: dict[str, Any]) -> None:
        changes: dict[str, dict[str, Any]] = {table: {} for table in TABLES}
        for row_key, value in changed_items(self._rows, rows).items():
            if row_key != SINGLE_ROW_KEY:
                prefix, _, key = row_key.partition(SEPARATOR)
                changes[_TABLE_BY_PREFIX[prefix]][key] = value
        self._rows = rows
        self._tables = {table: with_items(self._tables[table], changes[table]) for table in TABLES}
        self._plan = rows.get(SINGLE_ROW_KEY)
        if self._plan is not None and len(rows) > 1:
            self._plan = msgspec.structs.replace(self._plan, **self._tables)


def _decode_row(key: str, row: Any) -> Any:
    if isinstance(row, msgspec.Struct):
        return row  # the server runs in this process
    return msgspec.convert(
        row, Plan if key == SINGLE_ROW_KEY else TABLES[_TABLE_BY_PREFIX[key.partition(SEPARATOR)[0]]]
    )
