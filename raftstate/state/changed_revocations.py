"""The recent changes to the lists of revocations, so that a view's update costs the same however long they are."""

from collections.abc import Iterable
from typing import Any

from raftstate.state.catalog_queries import ChangedRows
from raftstate.state.changes import WatchKey
from raftstate.state.linked_trust import LINKED_REVOCATIONS, TRUST_KEYS
from raftstate.state.recent import Mark
from raftstate.state.store import Store
from raftstate.state.table import Table


def changed_revocations(store: Store, query: str, mark: Mark) -> ChangedRows | None:
    """Like `raftstate.state.catalog_queries.changed_rows`, for the queries that list revocations."""
    recent = store.recent
    if mark.history is not recent:
        return None
    if query == "connect.revocations":
        return _changed(store, store.revocations, recent.revocations.since(mark.revocations), ("revocations",))
    if query == "connect.linked_rows" and store.index_of(TRUST_KEYS) <= mark.applied_index:
        keys = recent.linked_revocations.since(mark.linked_revocations)
        return _changed(store, store.linked_revocations, keys, *TRUST_KEYS, LINKED_REVOCATIONS)
    return None


def _changed(
    store: Store, table: Table[Any, Any], keys: Iterable[Any] | None, *watch: WatchKey
) -> ChangedRows | None:
    if keys is None:
        return None
    return ChangedRows(store.index_of(watch), watch, {key: table.rows.get(key) for key in sorted(keys)})
