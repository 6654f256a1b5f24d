"""Serves a transaction that only reads keys and large trees as queries.

The log cannot be sliced, and every server would remember the values as the outcome of a request.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from node.api.http.requests.context import Context
from node.backend.acl.commands import reads_tree
from node.backend.fairness.pages import Page, PagedRows
from node.backend.fairness.scheduler import pause
from node.backend.interface import QueryResult
from raftstate.model.rows.kv import KVEntry
from raftstate.state.commands import TxnKV, TxnOp
from raftstate.state.txn import KEY_READS, ConditionFailed, read_key

ATTEMPTS = 3


class PagedOutcome(NamedTuple):
    """The entries that a transaction has read, and its failed operations."""

    pages: list[Page]
    errors: list[dict[str, Any]]


def only_gets_keys(ops: Sequence[TxnOp]) -> bool:
    """Whether a transaction only fetches single keys."""
    return bool(ops) and all(isinstance(op, TxnKV) and op.verb in ("get", "get-or-empty") for op in ops)


async def read_keys(ctx: Context, ops: Sequence[TxnOp]) -> PagedOutcome | None:
    """Like `read_trees`, for a transaction that `only_gets_keys`."""
    if ctx.is_remote:
        return None
    reads = [op for op in ops if isinstance(op, TxnKV)]
    result = await ctx.backend.query("kv.several", {"keys": [op.key for op in reads]}, mode="consistent")
    entries = {entry.key: entry for entry in result.decode(list[KVEntry])}
    return _outcome(reads, {op: result.with_value(entries.get(op.key), filtered=False) for op in reads})


async def read_trees(ctx: Context, ops: Sequence[TxnOp]) -> PagedOutcome | None:
    """Run the operations on one version of the state. Return None if they must go through the log."""
    reads = [op for op in ops if isinstance(op, TxnKV) and op.verb in (*KEY_READS, "get-tree")]
    if ctx.is_remote or len(reads) < len(ops) or not any(map(reads_tree, reads)):
        return None
    for _ in range(ATTEMPTS):
        results = {}
        # Trees come last: they take long, and the index of a missing key advances with writes to other keys.
        for op in sorted(reads, key=reads_tree):
            results[op] = await _read(ctx, op)
            await pause()
        if not any(isinstance(result.raw, PagedRows) for result in results.values()):
            return None
        changed_at = max(result.index for result in results.values())
        read_at = min(result.applied_index for result in results.values())
        if changed_at <= read_at:
            return _outcome(reads, results)
    return None


async def _read(ctx: Context, op: TxnKV) -> QueryResult:
    if reads_tree(op):
        return await ctx.backend.query("kv.list", {"prefix": op.key}, mode="consistent")
    return await ctx.backend.query("kv.get", {"key": op.key}, mode="consistent")


def _outcome(reads: Sequence[TxnKV], results: dict[TxnKV, QueryResult]) -> PagedOutcome:
    outcome = PagedOutcome([], [])
    for number, op in enumerate(reads):
        try:
            outcome.pages.extend(_pages(op, results[op]))
        except ConditionFailed as failed:
            outcome.errors.append({"OpIndex": number, "What": str(failed)})
    return outcome


def _pages(op: TxnKV, result: QueryResult) -> Sequence[Page]:
    if isinstance(result.raw, PagedRows):
        return result.raw.pages
    if reads_tree(op):
        return [Page(result.raw)]
    entry = None if result.raw is None else result.decode(KVEntry)
    return [Page([row["KV"] for row in read_key(op, entry)])]
