"""Rejects a ``service-intentions`` entry in a file that an allow for a single instance would override.

The leader has the same rule, but ``lictor apply`` sends it an entry as single intentions.
"""

from collections.abc import Iterable, Sequence

import msgspec

from cli.errors import CliError
from node.api.desired_state.plan import Change
from node.api.desired_state.rows import INTENTION, DesiredState, Row, batch_operation
from raftstate.model.rows.intention import Intention
lazy from raftstate.state.instance_allows import contradiction


def reject_contradictions(desired: DesiredState, changes: Sequence[Change], existing: Sequence[Row]) -> None:
    """Raises CliError. An intention that the files list, or that the plan deletes, is in nobody's way."""
    handled = {row.name for row in (*desired.rows, *(change.row for change in changes)) if row.kind == INTENTION}
    to_instances: dict[str, list[Row]] = {}
    for destination, rows in _by_destination(row for row in existing if row.name not in handled).items():
        service, colon, _ = destination.partition(":")
        if colon and service in desired.fully_listed:
            to_instances.setdefault(service, []).extend(rows)
    if not to_instances:
        return
    result: dict[str, Row | None] = {row.name: row for row in existing if row.kind == INTENTION}
    result |= {change.row.name: change.after for change in changes if change.row.kind == INTENTION}
    before = _by_destination(existing)
    after = _by_destination(filter(None, result.values()))
    for service, rows in sorted(to_instances.items()):
        old = _intentions(before.get(service, ()))
        new = _intentions(after.get(service, ()))
        if problem := contradiction(service, old, new, _intentions(rows)):
            raise CliError(problem)


def _by_destination(rows: Iterable[Row]) -> dict[str, list[Row]]:
    groups: dict[str, list[Row]] = {}
    for row in rows:
        if row.kind == INTENTION:
            groups.setdefault(row.name.partition(" => ")[2], []).append(row)
    return groups


def _intentions(rows: Iterable[Row]) -> list[Intention]:
    return [msgspec.convert(batch_operation(row)["Intention"], Intention) for row in rows]
