"""Finds where two datacenters' global objects differ, by comparing one digest for each bucket of keys."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any

from raftstate.model.replication import ObjectKey
from raftstate.model.wire import to_msgpack
from raftstate.state.global_objects import global_keys, global_row
from raftstate.state.store import Store

BUCKETS = 1024
_KEYS_PER_YIELD = 500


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
