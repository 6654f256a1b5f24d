"""Hides from release 0.8.0 the changes that it would misread. Pure.

Its servers copy records from ours, and open our files after a rollback. They would take an unknown kind for a
configuration entry, with the wrong permissions. Such changes are stored in a last field, which 0.8.0 ignores.
"""

from __future__ import annotations

from msgspec.structs import replace

from node.backend.protocol.history_rpcs import (
    ACTION,
    CHECK,
    NODE,
    QUERY,
    SERVICE,
    UNKEPT_KINDS,
    UPDATED,
    RowChange,
    WriteRecord,
)

_NEWER_KINDS = UNKEPT_KINDS | {NODE, QUERY, ACTION}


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
    newer = tuple(change for change in record.changes if not knows(change))
    return replace(record, changes=list(filter(knows, record.changes)), newer_changes=newer)


def loaded(record: WriteRecord) -> WriteRecord:
    """The inverse of `stored`."""
    if not record.newer_changes:
        return record
    return replace(record, changes=[*record.newer_changes, *record.changes], newer_changes=())
