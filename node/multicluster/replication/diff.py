"""Finds where a secondary's global objects differ from the primary's, and splits the difference into commands.

The datacenters first compare one digest for each bucket of keys.
"""

import asyncio
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any

from raftstate.model.rows.acl import Bootstrap
from raftstate.model.rows.replication import ObjectChange, ObjectKey
from raftstate.model.values.equality import is_identical
from raftstate.model.wire import to_msgpack
from raftstate.state.entry_jwt import EntryJwt
from raftstate.state.global_objects import (
    TABLES,
    global_keys,
    global_row,
    is_equivalent,
    name_of,
    object_key,
    row_key,
    table_of,
    watch_key,
)
from raftstate.state.replication import is_own_host_token
from raftstate.state.store import Store

Objects = Mapping[ObjectKey, Any]
"""Global objects without their indexes; None for one that does not exist."""
_TABLE_ORDER = {name: number for number, name in enumerate(TABLES)}
BUCKETS = 1024
_KEYS_PER_YIELD = 500


def differences(store: Store, primary: Objects, keys: Iterable[ObjectKey]) -> dict[ObjectKey, Any]:
    """Return the primary's version of each of ``keys`` that differs in the store."""
    return {key: primary.get(key) for key in keys if not is_identical(global_row(store, key), primary.get(key))}


def conflicts(store: Store, changes: Objects) -> list[str]:
    """Return the names of the stored objects that the changes would delete, or overwrite with different content.

    That includes a local token whose accessor ID belongs to a global token in the primary.
    """
    revoked = _revoked_first_token(store, changes)
    pairs = ((table_of(store, key[0]).rows.get(row_key(key)), new) for key, new in changes.items() if key != revoked)
    rows = (old for old, new in pairs if _is_lost(store, old, new))
    return sorted(name_of(row) for row in rows if row is not None and not isinstance(row, Bootstrap))


def _revoked_first_token(store: Store, changes: Objects) -> ObjectKey | None:
    """Return the bootstrap token's key if the primary has deleted it, as ``setup server -restore`` does.

    A primary with the same record of the bootstrap has had that token, so its absence is not a lost write.
    """
    bootstrap = store.acl_bootstrap.rows.get("")
    if bootstrap is None or object_key(store.acl_bootstrap.name, "") in changes:
        return None
    key = object_key(store.tokens.name, bootstrap.accessor_id)
    return key if changes.get(key) is None else None


def _is_lost(store: Store, old: Any, new: Any) -> bool:
    becomes_local = new is None and is_own_host_token(store, old)
    return not (becomes_local or is_equivalent(old, new))


def undeletions(store: Store, changes: Objects) -> list[str]:
    """Return the names of the objects that were deleted in the store, and that the changes would bring back.

    Once old tombstones have been reaped, that includes every new object of their type.
    """
    rows = (new for key, new in changes.items() if new is not None and global_row(store, key) is None)
    deleted = (row for row in rows if not isinstance(row, Bootstrap | EntryJwt) and store.changed_at(watch_key(row)))
    return sorted(f"{name_of(row)} (deleted here)" for row in deleted)


def batches(changes: Objects, bytes_max: int) -> Iterator[tuple[ObjectChange, ...]]:
    """Yield the changes in batches of about ``bytes_max`` at most, or of one larger change.

    Deletions come first, so that revocations are not delayed. Policies and roles precede the tokens that use them.
    """
    batch: list[ObjectChange] = []
    size = 0
    for key in sorted(changes, key=lambda key: (changes[key] is not None, _TABLE_ORDER[key[0]])):
        change = as_change(key, changes[key])
        if batch and size + size_of(change) > bytes_max:
            yield tuple(batch)
            batch = []
            size = 0
        batch.append(change)
        size += size_of(change)
    if batch:
        yield tuple(batch)


def as_change(key: ObjectKey, row: Any) -> ObjectChange:
    """Encode an object; ``row`` is None if it does not exist."""
    return ObjectChange(key, b"" if row is None else to_msgpack(row))


def size_of(change: ObjectChange) -> int:
    """Return a change's encoded size in bytes."""
    return len(to_msgpack(change))


def bucket_of(key: ObjectKey) -> int:
    """Return the bucket of an object."""
    return zlib.crc32(to_msgpack(key)) % BUCKETS


async def digests(store: Store, unseal: Callable[[Any], Any]) -> tuple[int, ...]:
    """Return the digest of each bucket. An object that changes meanwhile may count with either version."""
    result = [0] * BUCKETS
    for number, key in enumerate(list(global_keys(store)), 1):
        if number % _KEYS_PER_YIELD == 0:
            await asyncio.sleep(0)
        if (row := global_row(store, key)) is not None:
            content = to_msgpack((key, unseal(row)))
            result[bucket_of(key)] ^= int.from_bytes(blake2b(content, digest_size=8).digest())
    return tuple(result)


def differing(own: Sequence[int], other: Sequence[int]) -> frozenset[int]:
    """Return the buckets whose digests differ."""
    return frozenset(bucket for bucket, pair in enumerate(zip(own, other, strict=True)) if pair[0] != pair[1])
