"""A purge is a write of an internal key, so that it reaches every server through Raft, even one that is down."""

from __future__ import annotations

from functools import partial

import msgspec

from node.backend.protocol.history_rpcs import CHECK, PURGED, Selector, WriteRecord
from node.observability.history.archive import Archive
from node.observability.history.selection import needles_of, selects
from node.security.ca.key_ring import KeyRing, SealError
from node.security.ca.sealing import seal, unseal
from raftstate.model.rows.kv import HISTORY_PURGE_KEY, KVEntry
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
        archive.purge(row.modify_index, needles_of(selector), partial(_erase, selector))


def _erase(selector: Selector, record: WriteRecord) -> bool:
    """Remove the selected values and outputs of checks; return whether there were any."""
    with_values = (
        item for item in record.changes if item.before or item.after or (item.kind == CHECK and item.detail)
    )
    changes = [change for change in with_values if selects(selector, change)]
    for change in changes:
        change.before = None
        change.after = None
        change.detail = ""
        change.withheld = PURGED
    return bool(changes)
