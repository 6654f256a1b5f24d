"""Lets ``lictor apply`` replace an entry that is stored in another spelling, as ``config write`` does."""

from collections.abc import Iterator

from cli.api.client import Api
from node.api.desired_state.plan import Change
from node.api.desired_state.rows import DesiredState, Row
from raftstate.model.values.name_case import ANY_CASE_KINDS, name_key


def replaced_spellings(api: Api, desired: DesiredState, stored: list[Row], changes: list[Change]) -> Iterator[Change]:
    """Yield the deletions of the entries that new ones replace. A batch itself uses exact names."""
    new_rows = (change.row for change in changes if change.before is None)
    added = {(row.kind, name_key(row.name)): row.name for row in new_rows if row.kind in ANY_CASE_KINDS}
    planned = {(row.kind, row.name) for row in (*desired.rows, *(change.row for change in changes))}
    for row in stored:
        new_name = added.get((row.kind, name_key(row.name)))
        if new_name is None or (row.kind, row.name) in planned:
            continue
        found = api.config.entry(row.kind, new_name).find()  # only a cluster that ignores case finds it
        if found is not None and found["Name"] == row.name:
            yield Change(row, None)
