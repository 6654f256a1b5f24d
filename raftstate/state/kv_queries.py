"""Queries that list keys. Each takes the blocks under its prefix, and reads their rows later."""

from collections.abc import Iterator
from functools import partial

import msgspec

from raftstate.model.rows.kv import INTERNAL_PREFIX, KVEntry, group_keys
from raftstate.state.migration_tables import fence_read
from raftstate.state.ordered_rows import Block, prefix_end
from raftstate.state.result import SMALL_ROWS_MAX, ReadResult, Scan
from raftstate.state.store import Store

SMALL_VALUE_BYTES_MAX = 256 * 1024

Blocks = list[Block[str, KVEntry]]


def list_prefix(store: Store, prefix: str = "") -> ReadResult:
    """Entries whose key begins with ``prefix``, in key order."""
    blocks = _visible_blocks(store, prefix)
    runs = [block.rows for block in blocks]
    scan = Scan(lambda: runs, runs)
    is_small = _row_count(blocks) <= SMALL_ROWS_MAX and _value_bytes(blocks) <= SMALL_VALUE_BYTES_MAX
    return _result(store, prefix, blocks, list(scan) if is_small else scan)


def keys(store: Store, prefix: str = "", separator: str = "") -> ReadResult:
    """The distinct keys that begin with ``prefix``, each truncated after the next separator."""
    blocks = _visible_blocks(store, prefix)
    scan = Scan(partial(_names, blocks, prefix, separator), None if separator else [block.keys for block in blocks])
    return _result(store, prefix, blocks, list(scan) if _row_count(blocks) <= SMALL_ROWS_MAX else scan)


def locked(store: Store) -> ReadResult:
    """Entries that a session has locked, in key order and without their values."""
    locked_rows = [row for rows in store.kv.by_session.values() for row in rows.values()]
    rows = [
        msgspec.structs.replace(row, value=None) for row in locked_rows if not row.key.startswith(INTERNAL_PREFIX)
    ]
    return _result(store, "", store.kv.order.between(), sorted(rows, key=lambda row: row.key))


def _names(blocks: Blocks, prefix: str, separator: str) -> Iterator[list[str]]:
    if not separator:
        yield from (block.keys for block in blocks)
        return
    previous = None
    for block in blocks:
        names = group_keys((block.keys[0], block.keys[-1]), prefix, separator)
        if len(names) > 1:  # otherwise the whole block is in one folder
            names = group_keys(block.keys, prefix, separator)
        yield names[1:] if names[0] == previous else names
        previous = names[-1]


def _visible_blocks(store: Store, prefix: str) -> Blocks:
    fence_read(store, prefix)
    order = store.kv.order
    end = prefix_end(prefix)
    if prefix == INTERNAL_PREFIX or not INTERNAL_PREFIX.startswith(prefix):
        return order.between(prefix, end)
    return order.between(prefix, INTERNAL_PREFIX) + order.between(prefix_end(INTERNAL_PREFIX), end)


def _row_count(blocks: Blocks) -> int:
    return sum(len(block.rows) for block in blocks)


def _value_bytes(blocks: Blocks) -> int:
    return sum(len(row.value or b"") for block in blocks for row in block.rows)


def _result(store: Store, prefix: str, blocks: Blocks, value: object) -> ReadResult:
    """Return a result whose index is that of the last write to the blocks, or deletion under the prefix."""
    written = [block.newest for block in blocks]
    index = max(1, store.kv_floor(prefix), store.kv_tombstones.newest_under(prefix), *written)
    return ReadResult(index, value, (("kv-prefix", prefix),))
