"""A digest of the whole state. Equal content gives equal digests, regardless of insertion order."""

import hashlib
from typing import Any

import msgspec

from raftstate.state.result import ReadResult
from raftstate.state.store import Store
from raftstate.state.table import Table

_encoder = msgspec.msgpack.Encoder(order="sorted")


def digest(store: Store) -> ReadResult:
    """The state's digest and its log index. Reads every row, so it is meant for tests and operators."""
    return ReadResult(max(store.index, 1), {"Digest": digest_of(store), "Index": store.index}, ())


def digest_of(store: Store) -> str:
    """Return the digest as hex. Reads every row: about 2 µs each."""
    hasher = hashlib.blake2b(digest_size=20)
    hasher.update(_encoder.encode((store.index, store.clock_us)))
    for table in store.tables():
        if table.since_level and not table.rows:
            continue  # so that the digest matches that of older servers, which lack the table
        hasher.update(_encoder.encode((table.name, len(table.rows), _sum(table))))
    return hasher.hexdigest()


def _sum(table: Table[Any, Any]) -> bytes:
    total = 0
    blake2b, encode, content = hashlib.blake2b, _encoder.encode, table.digest_input
    for key, row in table.rows.items():
        total += int.from_bytes(blake2b(encode(content(key, row)), digest_size=16).digest(), "big")
    return (total % (1 << 128)).to_bytes(16, "big")
