"""Hides from releases 0.8.0 and 0.9.0 the changes that they would misread. Pure.

Their servers copy records from ours, and open our files after a rollback. They would take an unknown kind for a
configuration entry, with the wrong permissions. Such changes are stored in later fields, which those releases ignore.
"""

from __future__ import annotations

from msgspec.structs import replace

from node.backend.protocol.history_rpcs import (
    ACTION,
    CA,
    CHECK,
    EVENT,
    NODE,
    QUERY,
    RAFT,
    REVOCATION,
    SERVICE,
    UNKEPT_KINDS,
    UPDATED,
    RowChange,
    WriteRecord,
)

_KINDS_SINCE_0_10 = {RAFT, CA, EVENT, REVOCATION}
_NEWER_KINDS = UNKEPT_KINDS | _KINDS_SINCE_0_10 | {NODE, QUERY, ACTION}


def knows(change: RowChange) -> bool:
    """Whether 0.8.0 can read a change."""
    if change.kind == SERVICE:
        return not (change.before or change.after)
    if change.kind == CHECK:
        return change.action != UPDATED
    return change.kind not in _NEWER_KINDS


def stored(record: WriteRecord) -> WriteRecord:
    """Return a record as it is written to a file, or sent to a server."""
    if all(map(knows, record.changes)):
        return record
    newer = [change for change in record.changes if not knows(change)]
    return replace(
        record,
        changes=list(filter(knows, record.changes)),
        newer_changes=tuple(change for change in newer if change.kind not in _KINDS_SINCE_0_10),
        changes_since_0_10=tuple(change for change in newer if change.kind in _KINDS_SINCE_0_10),
    )


def loaded(record: WriteRecord) -> WriteRecord:
    """The inverse of `stored`."""
    if not (record.newer_changes or record.changes_since_0_10):
        return record
    changes = [*record.changes_since_0_10, *record.newer_changes, *record.changes]
    return replace(record, changes=changes, newer_changes=(), changes_since_0_10=())
