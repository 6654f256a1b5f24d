"""Runs an undo: checks every page of its plan, and then writes them as ordinary batches."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import AsyncIterator, Iterator

import msgspec
from aiohttp import web

from node.api.http.endpoints.history.batches import batches_of, conditional_write
from node.api.http.endpoints.history.rendering import THREAD, is_restricted, policies_for, render_change
from node.api.http.requests.context import Context
from node.api.http.responses.history import UndoResult
from node.api.http.writes.entry_limits import require_within_limits
from node.api.http.writes.protocols import validate_protocols
from node.api.http.writes.write_permissions import authorize_command
from node.backend.acl.tokens import caller_token
from node.backend.protocol import history_rpcs as h
from node.backend.protocol.declarations import call_operator
from node.errors import Refused
from node.server.acl_management.batch_writes import write_batch
from raftstate.model.values.operations import request_ids
from raftstate.state.commands import Batch

SHOWN_MAX = 50


class Undo:
    """The undo of one write, for one request. It holds one page at a time. The methods raise NodeError."""

    def __init__(self, ctx: Context, request: web.Request, index: int) -> None:
        self._ctx = ctx
        self._request = request
        self._index = index
        # Not derived from the request's ID: a retry writes other batches, namely those that remain.
        self._operation = secrets.token_hex(16)
        self._request_ids: Iterator[str] | None = None
        self._has_written = False

    async def plan(self) -> UndoResult:
        """Return what `run` would do."""
        summary = _Summary()
        async for page in self._pages():
            summary.add(page)
        return await self._result(summary)

    async def run(self, *, is_partial: bool) -> UndoResult:
        """Revert the write. ``is_partial``: skip the objects that cannot be reverted."""
        async for page in self._pages():
            await self._check(page, is_partial)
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
        cursor = None
        while True:
            rpc = h.PlanUndo(caller_token.get(), self._index, cursor)
            page = msgspec.convert(await call_operator(self._ctx.unfiltered, rpc), h.UndoPage)
            yield page
            if (cursor := page.next) is None:
                return

    async def _check(self, page: h.UndoPage, is_partial: bool) -> None:
        if page.obstacles and not is_partial:
            first = page.obstacles[0]
            raise Refused(f"cannot undo write {self._index} for {first.object}: {first.reason}", http_status=409)
        if self._ctx.access is not None:
            await authorize_command(self._ctx, self._request, Batch(tuple(map(conditional_write, page.reversals))))

    async def _write(self, page: h.UndoPage) -> None:
        batches = await THREAD.run(batches_of, page)
        is_series = len(batches) > 1 or page.next is not None
        self._request_ids = self._request_ids or request_ids(self._operation, is_series=is_series)
        for batch in batches:
            commands = [change.command for change in batch.changes]
            await require_within_limits(self._ctx, *commands)
            await validate_protocols(self._ctx, *commands)
            await write_batch(self._ctx.unfiltered, caller_token.get(), batch, next(self._request_ids))
            self._has_written = True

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
        )


class _Summary:
    """The counts of all pages, and their first items. Pages arrive with the last one first."""

    def __init__(self) -> None:
        self.changes: list[h.RowChange] = []
        self.obstacles: list[h.Obstacle] = []
        self.actions: Counter[str] = Counter()
        self.obstacle_count = 0

    def add(self, page: h.UndoPage) -> None:
        changes = [h.row_change(item.kind, item.name, item.current, item.target) for item in page.reversals]
        self.actions.update(change.action for change in changes)
        self.obstacle_count += len(page.obstacles)
        self.changes = [*changes, *self.changes][:SHOWN_MAX]
        self.obstacles = [*page.obstacles, *self.obstacles][:SHOWN_MAX]
