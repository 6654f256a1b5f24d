"""Runs an undo: checks every page of its plan, and then writes them as ordinary commands."""

import secrets
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from operator import attrgetter

import msgspec
from aiohttp import web
from msgspec.structs import replace

from node.api.http.endpoints.history.batches import writes_of, writes_to_authorize
from node.api.http.endpoints.history.rendering import THREAD, is_restricted, policies_for, render_change
from node.api.http.requests.context import Context
from node.api.http.responses.history import UndoResult
from node.api.http.writes.entry_limits import require_within_limits
from node.api.http.writes.literal_patterns import warn_of_restored_patterns
from node.api.http.writes.protocols import validate_protocols
from node.api.http.writes.write_permissions import authorize_command
from node.backend.acl.tokens import caller_token
from node.backend.protocol import history_rpcs as h
from node.backend.protocol.declarations import call_operator
from node.errors import Refused
from node.server.acl_management.batch_writes import write_batch
from raftstate.model.values.operations import request_ids, undo_operation
from raftstate.state.commands import Batch, Command, Txn

SHOWN_MAX = 50


class Undo:
    """One plan, for one request. It holds one page at a time. The methods raise NodeError."""

    def __init__(self, ctx: Context, request: web.Request, plan: h.PlanUndo) -> None:
        self._ctx = ctx
        self._request = request
        self._plan = replace(plan, token=caller_token.get())
        self._operation = ""
        self._request_ids: Iterator[str] | None = None
        self._has_written = False

    async def plan(self) -> UndoResult:
        """Return what `run` would do."""
        summary = _Summary()
        async for page in self._pages():
            summary.add(page)
        return await self._result(summary)

    async def run(self, *, is_partial: bool) -> UndoResult:
        """Carry out the plan. ``is_partial``: skip the objects that cannot be reverted."""
        async for page in self._pages():
            await self._check(page, is_partial)
            self._plan = replace(self._plan, reviewed=self._plan.reviewed or page.index)
        summary = _Summary()
        try:
            async for page in self._pages():
                await self._check(page, is_partial)
                await self._write(page)
                summary.add(page)
        except Refused as error:
            if self._has_written:
                error.args = (f"{error}. Earlier parts of the undo were written: repeat it to resume",)
            raise
        return await self._result(summary)

    async def _pages(self) -> AsyncIterator[h.UndoPage]:
        rpc = self._plan
        while True:
            page = msgspec.convert(await call_operator(self._ctx.unfiltered, rpc), h.UndoPage)
            yield page
            if page.next is None:
                return
            rpc = replace(rpc, cursor=page.next)

    async def _check(self, page: h.UndoPage, is_partial: bool) -> None:
        if page.obstacles and not is_partial:
            first = page.obstacles[0]
            status = 403 if first.reason in (h.CAUSES[h.FORBIDDEN], h.CAUSES[h.TOO_EARLY]) else 409
            what = "restore" if self._plan.is_restore else f"undo write {self._plan.index} for"
            raise Refused(f"cannot {what} {first.object}: {first.reason}", http_status=status)
        if self._ctx.access is not None:
            for command in writes_to_authorize(page):
                await authorize_command(self._ctx, self._request, command)

    async def _write(self, page: h.UndoPage) -> None:
        commands = await THREAD.run(writes_of, page)
        is_series = len(commands) > 1 or page.next is not None
        if self._request_ids is None:
            # Not derived from the request's ID: a retry writes other batches, namely those that remain.
            self._operation = (
                undo_operation(page.point, secrets.token_hex(5)) if page.index else secrets.token_hex(16)
            )
            self._request_ids = request_ids(self._operation, is_series=is_series)
        for command in commands:
            await self._apply(command, next(self._request_ids))
            self._has_written = True
            if isinstance(command, Batch):
                warn_of_restored_patterns(change.command for change in command.changes)

    async def _apply(self, command: Command, request_id: str) -> None:
        ctx = self._ctx
        if isinstance(command, Batch):
            parts = [change.command for change in command.changes]
            await require_within_limits(ctx, *parts)
            await validate_protocols(ctx, *parts)
            await write_batch(ctx.unfiltered, caller_token.get(), command, request_id)
            return
        outcome = (await ctx.unfiltered.apply(command, request_id=request_id)).unwrap()
        if isinstance(command, Txn) and outcome["Errors"]:
            raise Refused(outcome["Errors"][0]["What"], http_status=409)

    async def _result(self, summary: _Summary) -> UndoResult:
        policies = await policies_for(self._ctx, summary.changes)
        return UndoResult(
            await THREAD.run(lambda: [render_change(change, policies) for change in summary.changes]),
            summary.obstacles,
            summary.actions[h.CREATED],
            summary.actions[h.UPDATED],
            summary.actions[h.DELETED],
            summary.obstacle_count,
            is_restricted(self._request),
            self._operation if self._has_written else "",
            summary.index,
            summary.skipped,
            summary.skipped_count,
            sorted(summary.kinds),
        )


class _Summary:
    """The counts of all pages, and their first items."""

    def __init__(self) -> None:
        self.changes: list[h.RowChange] = []
        self.obstacles: list[h.Obstacle] = []
        self.actions: Counter[str] = Counter()
        self.kinds: set[str] = set()
        self.obstacle_count = 0
        self.skipped: list[h.Obstacle] = []
        self.skipped_count = 0
        self.index = 0

    def add(self, page: h.UndoPage) -> None:
        changes = list(map(_change_of, page.reversals))
        self.actions.update(change.action for change in changes)
        self.kinds.update(change.object.partition("/")[0] for change in changes)
        self.obstacle_count += len(page.obstacles)
        self.index = page.index
        self.changes = sorted([*self.changes, *changes], key=attrgetter("object"))[:SHOWN_MAX]
        self.obstacles = [*self.obstacles, *page.obstacles][:SHOWN_MAX]
        self.skipped = [*self.skipped, *page.skipped][:SHOWN_MAX]
        self.skipped_count += len(page.skipped)


def _change_of(item: h.Reversal) -> h.RowChange:
    change = h.row_change(item.kind, item.name, item.current, item.target)
    if item.kind == h.SERVICE:
        instance = (item.current or item.target)["Service"]
        change.node = instance["Node"]
        change.instance = instance["ID"]
    return change
