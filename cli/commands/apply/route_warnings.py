"""Warns, in ``validate``, ``import`` and ``migrate check``, where Consul would treat a request differently."""

from collections.abc import Iterable, Sequence

from node.api.desired_state.rows import Row
from raftstate.model.values.input_warnings import warn
lazy from raftstate.entries.consul_differences import routing_differences
lazy from raftstate.entries.consul_meanings import other_meanings, overridden_by_splits


def warn_of_routing_differences(rows: Iterable[Row]) -> None:
    """Compare the ``http-route`` entries among valid rows."""
    if routes := {row.name: row.fields for row in rows if row.kind == "http-route"}:
        for text in routing_differences(routes):
            warn(text)


def changed_meanings(rows: Sequence[Row], *, default_allow: bool) -> list[str]:
    """Describe the valid rows from Consul that will mean something else, each with the edit that prevents it."""
    texts = [
        text for row in rows for text in other_meanings(row.kind, row.name, row.fields, default_allow=default_allow)
    ]
    splitters = [row.fields for row in rows if row.kind == "service-splitter"]
    for row in rows:
        if row.kind == "service-router" and (names := overridden_by_splits(row.fields, splitters)):
            edit = "to let the route win as in Consul, remove that change from the split"
            texts.append(f"{row.kind} {row.name!r}: a split's change of {', '.join(names)} wins; {edit}")
    return texts
