"""Warns, in ``lictor validate`` and ``lictor import``, where Consul would route a request differently."""

from __future__ import annotations

from collections.abc import Iterable

from node.api.desired_state.rows import Row
from raftstate.model.values.input_warnings import warn


def warn_of_routing_differences(rows: Iterable[Row]) -> None:
    """Compare the ``http-route`` entries among valid rows."""
    if routes := {row.name: row.fields for row in rows if row.kind == "http-route"}:
        from raftstate.entries.consul_differences import routing_differences  # the entry schemas are slow to import

        for text in routing_differences(routes):
            warn(text)
