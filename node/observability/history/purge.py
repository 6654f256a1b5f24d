"""A purge is a write of an internal key, so that it reaches every server through Raft, even one that is down."""

from functools import partial

import msgspec
from msgspec.structs import replace

from node.backend.protocol.history_rpcs import CHECK, PURGED, RowChange, Selector, WriteRecord
from node.observability.history.archive import Archive
from node.observability.history.rows import RENAMABLE, row_of
from node.observability.history.selection import may_select, needles_of, selects
from node.security.ca.key_ring import KeyRing, SealError
from node.security.ca.sealing import seal, unseal
from raftstate.model.rows.acl import Policy, Role
from raftstate.model.rows.kv import HISTORY_PURGE_KEY, KVEntry
from raftstate.model.rows.prepared_query import PreparedQuery
from raftstate.state.commands import KVSet


def purge_command(selector: Selector, ring: KeyRing) -> KVSet:
    """Return the write for a purge. It is sealed, because a key's name may be a secret too."""
    return KVSet(HISTORY_PURGE_KEY, seal(msgspec.msgpack.encode(selector), ring, HISTORY_PURGE_KEY))


def apply_purge(archive: Archive, row: KVEntry, ring: KeyRing) -> None:
    """Carry out the purge in a row of `HISTORY_PURGE_KEY`."""
    try:
        selector = msgspec.msgpack.decode(unseal(row.value or b"", ring, HISTORY_PURGE_KEY), type=Selector)
    except SealError:
        archive.discard(row.modify_index)
    else:
        ids = _selected_ids(archive, selector)
        needles = [*needles_of(selector), *(id.encode() for id in ids)]
        archive.purge(row.modify_index, needles, partial(_erase, selector, ids))


def _selected_ids(archive: Archive, selector: Selector) -> set[str]:
    """Return the policies, roles and queries that have ever had a selected name."""
    needles = [msgspec.msgpack.encode(kind) for kind in RENAMABLE if may_select(selector, kind)]
    if not needles:
        return set()
    records = (record for segment in list(archive.manifest.segments) for record in archive.read(segment, needles))
    return {
        row.id
        for record in records
        for change in record.changes
        for row in _renamable_rows(change)
        if selects(selector, replace(change, name=row.name))
    }


def _renamable_rows(change: RowChange) -> list[Policy | Role | PreparedQuery]:
    sides = (change.before, change.after) if change.kind in RENAMABLE else ()
    return [row_of(change.kind, side) for side in sides if side]


def _erase(selector: Selector, ids: set[str], record: WriteRecord) -> bool:
    """Remove the selected values and outputs of checks; return whether there were any."""
    with_values = (
        item for item in record.changes if item.before or item.after or (item.kind == CHECK and item.detail)
    )
    changes = [
        change
        for change in with_values
        if selects(selector, change) or any(row.id in ids for row in _renamable_rows(change))
    ]
    for change in changes:
        change.before = None
        change.after = None
        if change.kind == CHECK:
            change.detail = ""
        change.withheld = PURGED
        change.cause = ""
    return bool(changes)
