"""Keeps each key's ``LockIndex`` from falling when a backup is restored, because lock holders use it for fencing."""

from collections.abc import Iterator

import msgspec

from raftstate.model.rows.kv import KVEntry
from raftstate.state.levels import rules_of
from raftstate.state.store import Store
from raftstate.state.table import ValueTable


class LockIndexFloors(ValueTable[str, int]):
    """The ``LockIndex`` of each key that a restore has removed. The key continues from there when it is created."""

    name = "lock-index-floors"
    row_type = tuple[str, int]
    since_level = 9


def first_lock_index(store: Store, key: str) -> int:
    """Return the ``LockIndex`` of a key that is being created."""
    return store.of(LockIndexFloors).remove(key) or 0


def keep_lock_indexes(restored: Store, replaced: Store) -> None:
    """Carry the highest values over into a backup that replaces the state."""
    if not rules_of(replaced).restore_keeps_lock_indexes:
        return
    for key, lock_index in replaced.of(LockIndexFloors).rows.items():
        _raise_to(restored, key, lock_index, holder=msgspec.UNSET)
    for entry in _once_locked(replaced):
        _raise_to(restored, entry.key, entry.lock_index, holder=entry.session)


def _once_locked(store: Store) -> Iterator[KVEntry]:
    for block in store.kv.order.between():
        yield from [entry for entry in block.rows if entry.lock_index]


def _raise_to(store: Store, key: str, lock_index: int, holder: str | msgspec.UnsetType) -> None:
    entry = store.kv.rows.get(key)
    if entry is None:
        floors = store.of(LockIndexFloors)
        floors.put(key, max(lock_index, floors.rows.get(key, 0)))
    elif entry.lock_index < lock_index:
        # A session that gets its lock back must not share its value with a later holder.
        is_reacquired = entry.session not in (msgspec.UNSET, holder)
        store.kv.put(key, msgspec.structs.replace(entry, lock_index=lock_index + is_reacquired))
