"""Key/value commands, and the query for one key. Source: Consul's ``/v1/kv`` and session documentation."""

from collections.abc import Iterator
from itertools import islice

import msgspec

from raftstate.model.rows.kv import VALUE_BYTES_DEFAULT, KVEntry
from raftstate.state.commands import KVCas, KVDelete, KVDeleteTree, KVLock, KVSet, KVUnlock
from raftstate.state.levels import rules_of
from raftstate.state.lock_delays import admits_lock
from raftstate.state.lock_indexes import first_lock_index
from raftstate.state.migration_tables import fence_read
from raftstate.state.ordered_rows import prefix_end
from raftstate.state.refusal import INVALID, TOO_LARGE, UNKNOWN_SESSION, Refused
from raftstate.state.result import ReadResult, Scan
from raftstate.state.step import Step
from raftstate.state.store import Store

KEY_MAX = 2048
"""Maximum length of a key, in characters."""
SMALL_TREE_KEYS_MAX = 64
"""A tree is deleted key by key if the whole command changes at most this many."""

KeyRange = tuple[str, str | None]
"""The first key, and the first one beyond the range if there is one."""


def kv_set(step: Step, command: KVSet) -> bool:
    """Set a key, keeping any lock on it."""
    old = step.store.kv.order.get(command.key)
    _write(step, command.key, command.value, command.flags, old, old.session if old else msgspec.UNSET)
    return True


def kv_cas(step: Step, command: KVCas) -> bool:
    """Set a key if its ModifyIndex is as expected."""
    old = step.store.kv.rows.get(command.key)
    if (old.modify_index if old else 0) != command.index:
        return False
    _write(step, command.key, command.value, command.flags, old, old.session if old else msgspec.UNSET)
    return True


def kv_lock(step: Step, command: KVLock) -> bool:
    """Set a key and lock it. The holder may lock it again, which leaves LockIndex unchanged."""
    store = step.store
    if command.session not in store.sessions.rows:
        raise Refused(UNKNOWN_SESSION, f'invalid session "{command.session}": create one and use its id')
    old = store.kv.rows.get(command.key)
    if old is not None and old.session is not msgspec.UNSET:
        if old.session != command.session:
            return False
        _write(step, command.key, command.value, command.flags, old, old.session)
        return True
    if not admits_lock(store, command.key):
        return False
    _write(step, command.key, command.value, command.flags, old, command.session, acquired=True)
    return True


def kv_unlock(step: Step, command: KVUnlock) -> bool:
    """Set a key and release its lock, if the session holds it."""
    if not command.session:
        raise Refused(UNKNOWN_SESSION, 'invalid session "": name the session that holds the lock')
    old = step.store.kv.rows.get(command.key)
    if old is None or old.session != command.session:
        return False
    _write(step, command.key, command.value, command.flags, old, msgspec.UNSET)
    return True


def kv_delete(step: Step, command: KVDelete) -> bool:
    """Delete a key, subject to ``cas_index``. Deleting a missing key succeeds, as in Consul."""
    old = step.store.kv.rows.get(command.key)
    if old is None:
        return True
    if command.cas_index is not None and old.modify_index != command.cas_index:
        return False
    remove_key(step, command.key)
    return True


def kv_delete_tree(step: Step, command: KVDeleteTree) -> bool:
    """Delete every key with a prefix. A large tree is cut out as a whole, and leaves a single tombstone."""
    store = step.store
    ranges = _ranges_of(command)
    can_cut = rules_of(store).cuts_large_trees
    keys = list(islice(_keys_in(store, ranges), SMALL_TREE_KEYS_MAX + 1 if can_cut else None))
    if can_cut and keys and len(keys) + len(step.touched) > SMALL_TREE_KEYS_MAX:
        for start, end in ranges:
            store.kv.remove_range(start, end)
        store.kv_tree_tombstones.put(command.prefix, step.index)
        step.touched.add(("kv-tree", command.prefix))
    else:
        for key in keys:
            remove_key(step, key)
    return True


def _ranges_of(command: KVDeleteTree) -> list[KeyRange]:
    prefix = command.prefix
    kept = command.keep_prefix
    if kept and prefix.startswith(kept):
        return []
    if not kept or not kept.startswith(prefix):
        return [(prefix, prefix_end(prefix))]
    after_kept = prefix_end(kept)
    return [(prefix, kept)] if after_kept is None else [(prefix, kept), (after_kept, prefix_end(prefix))]


def _keys_in(store: Store, ranges: list[KeyRange]) -> Iterator[str]:
    for start, end in ranges:
        for key in store.kv.order.keys_from(start):
            if end is not None and key >= end:
                break
            yield key


def reap_tombstones(store: Store) -> None:
    """Bound the number of tombstones."""
    for tombstones in (store.kv_tombstones, store.kv_tree_tombstones):
        if not tombstones.is_full():
            continue
        if rules_of(store).cuts_large_trees:
            tombstones.reap(store.floors)
        else:
            tombstones.reap_older_half(store.floors)


def remove_key(step: Step, key: str) -> None:
    """Remove a key that exists and leave a tombstone."""
    step.store.kv.remove(key)
    step.store.kv_tombstones.put(key, step.index)
    step.touched.add(("kv", key))


def release_key(step: Step, entry: KVEntry) -> None:
    """Release the lock on an entry."""
    row = msgspec.structs.replace(entry, session=msgspec.UNSET, modify_index=step.index)
    step.store.kv.put(entry.key, row)
    step.touched.add(("kv", entry.key))


def _write(
    step: Step,
    key: str,
    value: bytes,
    flags: int,
    old: KVEntry | None,
    session: str | msgspec.UnsetType,
    *,
    acquired: bool = False,
) -> None:
    if not key:
        raise Refused(INVALID, "Missing key name")
    if len(key) > KEY_MAX:
        raise Refused(TOO_LARGE, f"the key is longer than {KEY_MAX} characters: {key[:40]!r}…")
    if len(value) > VALUE_BYTES_DEFAULT and not rules_of(step.store).allows_large_values:
        raise Refused(TOO_LARGE, f"Value for key {key!r} is too large ({len(value)} > {VALUE_BYTES_DEFAULT} bytes)")
    if not 0 <= flags < 1 << 64:
        raise Refused(INVALID, f"flags must be an unsigned 64-bit number, not {flags}")
    index, store = step.index, step.store
    unchanged = old is not None and (old.value, old.flags, old.session) == (value or None, flags, session)
    if unchanged and not acquired:
        return
    lock_index = first_lock_index(store, key) if old is None else old.lock_index
    create_index = index if old is None else old.create_index
    row = KVEntry(
        lock_index + acquired, key, flags, value or None, session, create_index=create_index, modify_index=index
    )
    store.kv.put(key, row)
    if old is None and store.kv_tombstones.order.count:
        store.kv_tombstones.remove(key)
    step.touched.add(("kv", key))


def several(store: Store, keys: list[str]) -> ReadResult:
    """The entries of those keys that exist. With large values, one message may not hold them."""
    results = [get(store, key) for key in dict.fromkeys(keys)]
    entries = [result.value for result in results if result.value is not None]
    watch = tuple(key for result in results for key in result.watch)
    has_large_value = any(len(entry.value or b"") > VALUE_BYTES_DEFAULT for entry in entries)
    rows = Scan(lambda: (entries,)) if has_large_value else entries
    return ReadResult(max((result.index for result in results), default=1), rows, watch)


def get(store: Store, key: str) -> ReadResult:
    """One entry, or None."""
    fence_read(store, key)
    entry = store.kv.rows.get(key)
    index = store.kv_changed_at(key) if entry is None else entry.modify_index
    return ReadResult(max(index, 1), entry, (("kv", key),))
