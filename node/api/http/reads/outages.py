"""What a read does when it reaches no leader.

A watch keeps waiting, because clients back off for minutes after a few errors. The watch of a held lock fails,
because its holder must stop. Clients count their retries, so further reads of that lock do not fail at once.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from node.api.http.reads.plan import ReadPlan
from node.api.http.reads.sources import Source
from node.api.http.requests.body import Parked
from node.api.http.requests.context import Context
from node.api.http.requests.options import ReadOptions
from node.backend.interface import QueryResult
from node.backend.state_reads.local_waits import CUT_OFF_READ_S
from node.backend.state_reads.lock_reads import LOCK_QUERIES, shows_lock
from node.errors import NodeError, NoLeader, Stopped, TimedOut, Unreachable

OUTAGE_ERRORS = (NoLeader, Unreachable, TimedOut, Stopped)
LOCK_READ_S = {"default": 7.0, "consistent": CUT_OFF_READ_S}
"""The first is Consul's ``rpc_hold_timeout``. ``consul lock`` reads consistently, and on a node that is cut off, its
three retries must end before the lock delay does."""
LOOKUP_S = 1.0
"""For this node's last known result."""


async def query_or_park(source: Source, plan: ReadPlan, options: ReadOptions) -> QueryResult:
    """Run a request's query. Raises Parked if it is a watch that must wait for a leader, or else NodeError."""
    started_at = time.monotonic()
    waits_in_handler = options.min_index > 0 and plan.wait_s > 0
    may_wait = waits_in_handler or plan.parks_on is not None
    wait_s = plan.wait_s
    while True:
        try:
            return await source.query(plan.mode, options.min_index, wait_s)
        except OUTAGE_ERRORS as error:
            may_retry = isinstance(error, NoLeader) and not plan.has_waited
            if source.is_remote or not (may_wait or may_retry):
                raise
            is_lock_read = await _is_lock_read(source, plan, options.min_index)
            limit_s = LOCK_READ_S[plan.mode] if is_lock_read else options.wait_s
            left_s = started_at + limit_s - time.monotonic()
            if left_s <= 0 or not (may_retry if is_lock_read else may_wait):
                raise
            if not (is_lock_read or waits_in_handler):
                raise until_leader(source, options.min_index, left_s) from None
            if not await source.ctx.leader_wait.wait(left_s):
                raise
        wait_s = max(0.0, started_at + plan.wait_s - time.monotonic())
        if source.ctx.reader is not None:
            await source.ctx.reader.refresh()  # the token may have changed during the wait


def deadline_of(options: ReadOptions) -> float:
    """Return the loop time until which a request may wait."""
    return asyncio.get_running_loop().time() + (options.wait_s if options.min_index else 0.0)


async def read_until(deadline: float, ctx: Context, read: Callable[[], Awaitable[QueryResult]]) -> QueryResult:
    """Like `query_or_park`, for a watch that waits in its handler."""
    while True:
        try:
            return await read()
        except OUTAGE_ERRORS:
            if ctx.is_remote or not await ctx.leader_wait.wait(deadline - asyncio.get_running_loop().time()):
                raise
        if ctx.reader is not None:
            await ctx.reader.refresh()


def until_leader(source: Source, min_index: int, wait_s: float) -> Parked:
    """Return what parks a request until this node knows a leader."""
    return Parked(source.ctx.leader_wait, source.name, source.params, min_index, wait_s, stale=False)


async def _is_lock_read(source: Source, plan: ReadPlan, min_index: int) -> bool:
    """A blocking query also counts if this node does not know what its client has seen."""
    if plan.mode == "stale" or source.name not in LOCK_QUERIES:
        return False
    if plan.woken_from is not None:
        return plan.woken_from.guards_lock
    with suppress(NodeError, TimeoutError):
        async with asyncio.timeout(LOOKUP_S):
            result = await source.query("stale")
        return result.index < min_index or shows_lock(source.name, result.raw)
    return min_index > 0
