"""What the proxies must apply after a plan has been written."""

from collections.abc import Sequence

from node.api.desired_state.narrowing import ALL, Scope, of_change, of_services, union
from node.api.desired_state.plan import Change
from node.api.desired_state.rows import DesiredState


def scope_of(changes: Sequence[Change], desired: DesiredState | None = None, *, prune: bool = False) -> Scope:
    """Without changes, the command may be a repetition, so it waits for all that ``desired`` could have changed."""
    if changes or desired is None:
        return union(map(_of_change, changes))
    scopes = [of_change(row.kind, row.name, row.fields, row.fields) for row in desired.rows]
    scopes += map(of_services, desired.fully_listed)
    if prune:
        scopes += (of_change(kind, ALL) for kind in desired.kinds)
    return union(scopes)


def _of_change(change: Change) -> Scope:
    before, after = (None if row is None else row.fields for row in (change.before, change.after))
    return of_change(change.row.kind, change.row.name, before, after)
