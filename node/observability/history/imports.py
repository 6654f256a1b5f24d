"""The marker of a cluster's first import. A later import keeps what was written after it.

The marker is an internal key. So backups have it, and it outlasts the history. It needs no feature level.
"""

import time

from msgspec.structs import replace

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.history_rpcs import ImportStart
from node.errors import Refused
from node.observability.history.archive import Archive
from node.observability.history.listing import SEARCH_S_MAX
from node.observability.history.recorder import Recorder
from node.observability.history.scan import scan
from node.observability.history.selection import needles_of
from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.state.commands import KVCas, KVSet
from raftstate.state.replication_tables import replication_state
from raftstate.state.store import Store

MARKER_KEY = INTERNAL_PREFIX + "first-import"
OVERWRITE_KEY = INTERNAL_PREFIX + "last-overwriting-import"
"""Its flags hold the number of promotions at that time."""


def marker_command(index: int) -> KVCas:
    """Return the write that stores the marker, unless there is one."""
    return KVCas(MARKER_KEY, str(index).encode(), 0)


def overwrite_command(store: Store) -> KVSet:
    """Return the write that records an import with ``-overwrite``."""
    return KVSet(OVERWRITE_KEY, str(store.index).encode(), flags=_promotions(store))


def _promotions(store: Store) -> int:
    return 0 if (state := replication_state(store)) is None else state.primary.epoch


def _overwritten_index(store: Store) -> int:
    entry = store.kv.rows.get(OVERWRITE_KEY)
    return int(entry.value or b"0") if entry is not None and entry.flags == _promotions(store) else 0


async def import_start(recorder: Recorder, store: Store) -> ImportStart:
    """See `GetImportStart`. Raises NodeError."""
    present = store.index
    restored_index = await _last_restore(recorder)
    start = ImportStart(0, restored_index, _promotions(store) > 0, overwritten_index=_overwritten_index(store))
    if (marker := store.kv.rows.get(MARKER_KEY)) is not None:
        return replace(start, index=int(marker.value or b"0"), is_marked=True)
    coverage = await recorder.use(Archive.coverage)
    gaps = (*coverage.gaps, *coverage.evicted.values())
    if restored_index or any(gap.last_index for gap in gaps):
        return start
    try:
        return replace(start, index=await _first_import(recorder) or present)
    except Refused:  # the history is too large to search
        return start


async def _last_restore(recorder: Recorder) -> int:
    """Return the index at which a backup was last restored; 0 if the history has no restore."""
    async for _, record in scan(recorder, needles=needles_of(h.Selector(kinds=(h.SNAPSHOT,)))):
        if any(change.kind == h.SNAPSHOT for change in record.changes):
            return record.index
    return 0


async def _first_import(recorder: Recorder) -> int:
    """Return the index of the first write of an import or a migration; 0 if there is none. Raises Refused."""
    first = 0
    async for _, record in scan(recorder, deadline=time.monotonic() + SEARCH_S_MAX):
        if record.is_import or any(change.cause == h.IMPORTED for change in record.changes):
            first = record.index
    return first
