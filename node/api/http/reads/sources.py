"""Where a read gets its rows: this datacenter's backend, a local view, another datacenter, or a peer.

Each source returns only what the request's token may read. `node.api.http.reads.reading.read` does the rest.
"""

import asyncio
from collections.abc import Awaitable
from typing import Any, override

import msgspec
from aiohttp import web

from node.api.http.reads.peer_reads import PeerReads, empty_result
from node.api.http.reads.view_rows import view_rows
from node.api.http.requests.body import Watchable
from node.api.http.requests.context import Context
from node.api.http.requests.errors import HttpError
from node.api.http.requests.permit import PERMISSIONS
from node.backend.acl.queries import query_spec
from node.backend.acl.readable import can_read_imports
from node.backend.interface import QueryResult, ReadMode
from node.errors import NodeError
from raftstate.state.dependencies import DEPENDS_ON

CACHED_WAIT_S = 5.0
DENIED_WAIT_S = 5.0
"""How long a blocking query waits if its token may not read a peer, so that the client does not spin."""


class Source(msgspec.Struct):
    """One query, at this datacenter's backend. The subclasses are the other sources."""

    ctx: Context
    name: str
    params: dict[str, Any]

    has_cache = False
    """Whether it supports ``?cached``."""
    is_remote = False

    def query(self, mode: ReadMode, min_index: int = 0, wait_s: float = 0.0) -> Awaitable[QueryResult]:
        """See Reads.query."""
        return self.ctx.backend.query(self.name, self.params, mode=mode, min_index=min_index, wait_s=wait_s)

    def is_cached(self) -> bool:
        """Whether this node has a result already."""
        return False

    def watchable(self) -> Watchable | None:
        """Return what a parked request waits on; None if a blocking query must wait in `query`."""
        return self.ctx.unfiltered

    def reports_on_other_rows(self) -> bool:
        """Whether ``filtered`` also covers the rows without the requested tags, so that it cannot reveal tags."""
        return self.ctx.reader is not None and "tags" in self.params


class LocalViewSource(Source):
    """This node's local view, which lags the servers only by the propagation delay."""

    has_cache = True

    @override
    async def query(self, mode: ReadMode, min_index: int = 0, wait_s: float = 0.0) -> QueryResult:
        if mode != "stale":
            return await super().query(mode, min_index, wait_s)
        ctx = self.ctx
        view = ctx.agent.views.acquire(self.name, self.params)
        try:
            if not await view.ready(CACHED_WAIT_S):
                raise NodeError("No cluster leader: this agent has no cached result yet; retry in a moment")
            if min_index:
                await view.wait(min_index, wait_s)
            rows, index = await view_rows(view, ctx.large_views)
        finally:
            ctx.agent.views.release(view)
        is_filtered = False
        if ctx.reader is not None:
            await ctx.reader.refresh()  # the token may have changed during a wait
            rows, is_filtered = await ctx.reader.filter_result(self.name, self.params, rows)
        contact = ctx.backend.contact()
        return QueryResult(index, contact.known_leader, contact.last_contact_ms, rows, mode, filtered=is_filtered)

    @override
    def is_cached(self) -> bool:
        return self.ctx.agent.views.is_loaded(self.name, self.params)

    @override
    def watchable(self) -> None:
        return None


class FollowedSource(Source):
    """Serves ``?cached`` with stale reads, for a query whose index outruns its rows."""

    has_cache = True

    @override
    def is_cached(self) -> bool:
        return self.ctx.unfiltered.query_now(self.name, self.params) is not None


class DatacenterSource(FollowedSource):
    """Another datacenter, which checks the token itself."""

    needs_permission: bool
    """Whether the endpoint denies a token instead of filtering the result."""

    is_remote = True

    @override
    async def query(self, mode: ReadMode, min_index: int = 0, wait_s: float = 0.0) -> QueryResult:
        result = await super().query(mode, min_index, wait_s)
        if result.filtered and result.raw is None and self.needs_permission:
            # This node's copy of the token is outdated. A 404 would look like a deletion.
            name = self.ctx.datacenter
            raise HttpError(403, f"Permission denied: datacenter {name} does not allow the token to read this")
        return result


class PeerSource(Source):
    """What a peer exports. The token is checked here: the peer never sees it."""

    peer: PeerReads

    has_cache = True
    is_remote = True

    @override
    async def query(self, mode: ReadMode, min_index: int = 0, wait_s: float = 0.0) -> QueryResult:
        if self._is_allowed():
            result = await self.peer.query(self.name, self.params, mode, min_index, wait_s)
            if self.ctx.reader is not None:
                await self.ctx.reader.refresh()  # the token may have changed during a wait
            if self._is_allowed():
                return result
        elif min_index == 1:
            await asyncio.sleep(min(wait_s, DENIED_WAIT_S))
        return empty_result(self.name, filtered=True)

    @override
    def is_cached(self) -> bool:
        return self.peer.query_now(self.name, self.params) is not None

    @override
    def watchable(self) -> Watchable | None:
        return self.peer if self._is_allowed() else None

    def _is_allowed(self) -> bool:
        return self.ctx.reader is None or can_read_imports(self.ctx.reader.principal.authorizer)


def source_of(ctx: Context, request: web.Request, name: str, params: dict[str, Any], *, prefers_view: bool) -> Source:
    """Return the source of a request's query."""
    if ctx.is_remote:
        return DatacenterSource(ctx, name, params, bool(request.get(PERMISSIONS)))
    if peer := request.query.get("peer"):
        return PeerSource(ctx, name, params, PeerReads(ctx.unfiltered, peer))
    source = Source(ctx, name, params)
    if not prefers_view or source.reports_on_other_rows():
        return source
    if DEPENDS_ON in params or name == "health.ingress":
        return FollowedSource(ctx, name, params)
    is_shared_by_tokens = ctx.access is None or not query_spec(name).per_token
    return LocalViewSource(ctx, name, params) if is_shared_by_tokens else source
