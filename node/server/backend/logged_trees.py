"""Bounds the trees and large values that transactions read in the log, where every server runs them in one step."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec

from node.backend.acl.commands import reads_tree
from node.backend.protocol.wire import decode
from node.errors import Refused
from raftstate.model.rows.kv import VALUE_BYTES_DEFAULT
from raftstate.state.commands import Txn, TxnKV
from raftstate.state.ordered_rows import prefix_end
from raftstate.state.refusal import TOO_LARGE
from raftstate.state.result import SMALL_ROWS_MAX
from raftstate.state.store import Store

ROWS_MAX = 10_000
"""Reading and returning a few times as many would outlast an election timeout."""
BYTES_PER_ROW = 4096
"""This much of a value costs as much as one more row."""
REST_S_PER_ROW = 30e-6
"""Leaves the servers at least half of their time."""


def may_read_trees(name: str, command: msgspec.Raw) -> bool:
    """Whether an encoded command can be a transaction with ``get-tree`` or ``get``."""
    return name == "Txn" and b"get" in bytes(command)


class LoggedTrees:
    """Lets the leader propose such transactions one at a time."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    @asynccontextmanager
    async def turn(self, store: Store, command: msgspec.Raw) -> AsyncIterator[None]:
        """Hold this until the transaction is applied. Raises Refused (413)."""
        txn = decode(bytes(command), Txn)
        if _rows_read(store, txn, SMALL_ROWS_MAX) <= SMALL_ROWS_MAX:
            yield
            return
        async with self._lock:
            rows = _rows_read(store, txn, ROWS_MAX)
            await asyncio.sleep(min(rows, ROWS_MAX) * REST_S_PER_ROW)
            if rows > ROWS_MAX:
                raise Refused(
                    f"get-tree may read {ROWS_MAX:,} keys or 40 MB in this transaction, counting any get of a large "
                    "value, because more would stall the servers: read the tree with GET /v1/kv/PREFIX?recurse",
                    reason=TOO_LARGE,
                    http_status=413,
                )
            yield


def _rows_read(store: Store, txn: Txn, limit: int) -> int:
    """Count the rows of a transaction's trees and large values, until they exceed a limit."""
    rows = 0
    for key in (op.key for op in txn.ops if isinstance(op, TxnKV) and op.verb in ("get", "get-or-empty")):
        entry = store.kv.rows.get(key)
        if entry is not None and (size := len(entry.value or b"")) > VALUE_BYTES_DEFAULT:
            rows += size // BYTES_PER_ROW
    for prefix in (op.key for op in txn.ops if isinstance(op, TxnKV) and reads_tree(op)):
        for block in store.kv.order.between(prefix, prefix_end(prefix)):
            rows += sum(1 + len(row.value or b"") // BYTES_PER_ROW for row in block.rows)
            if rows > limit:
                return rows
    return rows
