"""The read path shared by all read endpoints: queries the Backend or a local view."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar, cast

import msgspec
from aiohttp import web

from node.api.http.reads.lists import list_response
from node.api.http.reads.peer_reads import PeerReads, empty_result
from node.api.http.reads.selectors import RowFilter, matching, row_filter
from node.api.http.reads.view_rows import sorted_rows, typed_rows, view_rows
from node.api.http.requests.body import Body, Parked, record_query
from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.requests.options import ReadOptions, options_of
from node.api.http.requests.permit import PERMISSIONS
from node.api.http.responses.respond import filtered_by_acls, json_response, query_headers
from node.backend.acl.queries import query_spec
from node.backend.acl.readable import can_read_imports
from node.backend.fairness.pages import PagedRows
from node.backend.interface import QueryResult, ReadMode, Reads
from node.backend.selection.locality import Location, distance
from node.backend.selection.prepared_queries import location_near
from node.backend.selection.wan_addresses import TRANSLATED_HEADER, translate_result
from node.errors import NodeError
from raftstate.model.values.filter import BadFilter

T = TypeVar("T")
CACHED_ROWS_MAX = 1024
"""For a longer list, only the pages are cached."""
_READ_PARAMS = frozenset({"index", "wait", "stale", "consistent", "token", "pretty"})
CACHED_WAIT_S = 5.0
DENIED_WAIT_S = 5.0
"""How long a blocking query waits if its token may not read a peer, so that the client does not spin."""


class ReadResult(msgspec.Struct):
    """A query's result with its response headers. ``raw`` holds model values or builtins."""

    raw: Any
    index: int
    headers: dict[str, str]
    options: ReadOptions
    query: tuple[str, dict[str, Any], Any] | None = None
    """Set if the response can be cached: the query's name and parameters, and its result before local filtering."""

    def decode(self, kind: type[T]) -> T:
        """Return the value as a model type."""
        return msgspec.convert(self.raw, kind, from_attributes=False)

    def rows(self, kind: type[T]) -> list[T]:
        """Return the value as a new list of model values."""
        if self.raw and type(self.raw[0]) is kind:
            return list(self.raw)
        return self.decode(cast(Any, list)[kind])

    def optional(self, kind: type[T]) -> T | None:
        """Return the value as a model type, or None."""
        return None if self.raw is None else self.decode(kind)

    @property
    def value(self) -> Any:
        """Return the value as builtins."""
        return msgspec.to_builtins(self.raw, builtin_types=(bytes,))


async def read(
    ctx: Context, request: web.Request, name: str, params: dict[str, Any] | None = None, *, rows: bool = True
) -> ReadResult:
    """Run a query with the request's read options. ``rows``: the value is a list that a view can cache.

    A blocking query that has to wait raises :class:`Parked` if the listener can hold the request without a task. The
    handler runs again when there may be a new result.
    """
    options = options_of(request)
    if ctx.is_remote:
        return await _read_remote(ctx, request, name, params or {}, options)
    if request.query.get("peer"):
        return await _read_peer(ctx, request, name, params or {}, options)
    # Whether results are reported as filtered by ACLs must not depend on the requested tags.
    has_tag_filter = ctx.reader is not None and "tags" in (params or ())
    if options.cached and rows and not has_tag_filter and not (ctx.access is not None and query_spec(name).per_token):
        return await _read_view(ctx, name, params, options)
    body = cast(Any, request.content)
    can_park = (
        isinstance(body, Body) and request.method == "GET" and options.min_index > 0 and options.max_stale_s is None
    )
    wait_s = 0.0 if can_park else options.wait_s
    result = await ctx.backend.query(
        name, params, mode=cast(ReadMode, options.mode), min_index=options.min_index, wait_s=wait_s
    )
    if can_park and body.may_block and not result.ends_wait(options.min_index):
        stale = options.mode == "stale"
        raise Parked(name, params or {}, options.min_index, options.wait_s, stale=stale)
    if options.max_stale_s is not None and result.last_contact_ms > options.max_stale_s * 1000:
        result = await ctx.backend.query(
            name, params, mode="default", min_index=options.min_index, wait_s=options.wait_s
        )
    headers = headers_of(result)
    is_cacheable = (
        options.mode == "stale" and options.max_stale_s is None and not (options.min_index or has_tag_filter)
    )
    unfiltered_rows = result.raw if result.unfiltered is msgspec.UNSET else result.unfiltered
    return ReadResult(
        result.raw, result.index, headers, options, (name, params or {}, unfiltered_rows) if is_cacheable else None
    )


async def _read_remote(
    ctx: Context, request: web.Request, name: str, params: dict[str, Any], options: ReadOptions
) -> ReadResult:
    """Read from another datacenter. Remote watches replace local views."""
    backend = ctx.unfiltered
    body = cast(Any, request.content)
    mode = "stale" if options.cached and options.max_age_s != 0 else cast(ReadMode, options.mode)
    was_cached = mode == "stale" and backend.query_now(name, params) is not None
    can_park = isinstance(body, Body) and request.method == "GET" and options.min_index > 0
    wait_s = 0.0 if can_park else options.wait_s
    result = await backend.query(name, params, mode=mode, min_index=options.min_index, wait_s=wait_s)
    age_s = result.last_contact_ms / 1000
    age_limits_s = (options.max_stale_s, options.max_age_s if options.cached else None)
    is_too_old = any(limit_s is not None and age_s > limit_s for limit_s in age_limits_s)
    if is_too_old and age_s > (options.stale_if_error_s or 0.0):
        result = await backend.query(name, params, mode="consistent")
    if result.filtered and result.raw is None and request.get(PERMISSIONS):
        # This node's copy of the token is outdated. A 404 would look like a deletion.
        raise HttpError(403, f"Permission denied: datacenter {ctx.datacenter} does not allow the token to read this")
    if can_park and body.may_block and not result.ends_wait(options.min_index):
        raise Parked(name, params, options.min_index, options.wait_s, stale=False, remote=backend)
    headers = headers_of(result)
    if options.cached:
        headers |= {"X-Cache": "HIT" if was_cached else "MISS", "Age": str(result.last_contact_ms // 1000)}
    if ctx.agent.options.translate_wan_addrs:
        return ReadResult(translate_result(name, result.raw), result.index, headers | TRANSLATED_HEADER, options)
    return ReadResult(result.raw, result.index, headers, options)


async def _read_peer(
    ctx: Context, request: web.Request, name: str, params: dict[str, Any], options: ReadOptions
) -> ReadResult:
    """Read what a peer exports. The token is checked here: the peer never sees it."""

    def is_allowed() -> bool:
        return ctx.reader is None or can_read_imports(ctx.reader.principal.authorizer)

    peer = PeerReads(ctx.unfiltered, request.query["peer"])
    body = cast(Any, request.content)
    was_cached = peer.query_now(name, params) is not None
    can_park = isinstance(body, Body) and options.min_index > 0
    if is_allowed():
        wait_s = 0.0 if can_park else options.wait_s
        result = await peer.query(name, params, cast(ReadMode, options.mode), options.min_index, wait_s)
        limits_s = (options.max_stale_s, options.max_age_s if options.cached else None)
        if any(limit_s is not None and result.last_contact_ms > limit_s * 1000 for limit_s in limits_s):
            result = await peer.query(name, params, "consistent")
        if can_park and body.may_block and not result.ends_wait(options.min_index):
            raise Parked(name, params, options.min_index, options.wait_s, stale=False, remote=cast(Reads, peer))
    elif options.min_index == 1:
        await asyncio.sleep(min(options.wait_s, DENIED_WAIT_S))
    if ctx.reader is not None:
        was_allowed = is_allowed()
        await ctx.reader.refresh()  # the token may have changed during a wait
        if not (was_allowed and is_allowed()):
            result = empty_result(name, filtered=True)
    headers = headers_of(result)
    if options.cached:
        headers |= {"X-Cache": "HIT" if was_cached else "MISS", "Age": str(result.last_contact_ms // 1000)}
    if ctx.agent.options.translate_wan_addrs:
        return ReadResult(translate_result(name, result.raw), result.index, headers | TRANSLATED_HEADER, options)
    return ReadResult(result.raw, result.index, headers, options)


async def _read_view(ctx: Context, name: str, params: dict[str, Any] | None, options: ReadOptions) -> ReadResult:
    """Read from this node's local view, which lags the servers only by the propagation delay."""
    was_cached = False
    view = ctx.agent.views.acquire(name, params)
    try:
        was_cached = view.is_loaded
        if not await view.ready(CACHED_WAIT_S):
            raise NodeError("No cluster leader: this agent has no cached result yet; retry in a moment")
        if options.min_index:
            await view.wait(options.min_index, options.wait_s)
        contact = ctx.backend.contact()
        age_s = contact.last_contact_ms / 1000
        if was_cached and _too_old(age_s, options):
            try:
                return await _read_uncached(ctx, name, params, options)
            except NodeError:
                if options.stale_if_error_s is None or age_s > options.stale_if_error_s:
                    raise
        rows, index = await view_rows(view, ctx.large_views)
        headers = query_headers(index, contact.known_leader, contact.last_contact_ms, "stale")
        headers |= {"X-Cache": "HIT" if was_cached else "MISS", "Age": str(int(age_s))}
        hidden = False
        if ctx.reader is not None:
            await ctx.reader.refresh()  # the token may have changed during a wait
            rows, hidden = await ctx.reader.filter_result(name, params or {}, rows)
        return ReadResult(rows, index, headers | filtered_by_acls(hidden), options)
    finally:
        ctx.agent.views.release(view)


def _too_old(age_s: float, options: ReadOptions) -> bool:
    """Whether ``Cache-Control`` forbids a response of this age."""
    return options.max_age_s is not None and (options.max_age_s == 0 or age_s > options.max_age_s)


async def _read_uncached(ctx: Context, name: str, params: dict[str, Any] | None, options: ReadOptions) -> ReadResult:
    result = await ctx.backend.query(name, params)
    headers = headers_of(result) | {"X-Cache": "MISS", "Age": "0"}
    return ReadResult(result.raw, result.index, headers, options)


def headers_of(result: QueryResult) -> dict[str, str]:
    """Return the response headers for a query result."""
    consistency = consistency_name(result.consistency)
    headers = query_headers(result.index, result.known_leader, result.last_contact_ms, consistency)
    return headers | filtered_by_acls(result.filtered)


def consistency_name(mode: str) -> str:
    """Return the name that clients use for a consistency mode."""
    return "leader" if mode == "default" else mode


async def filter_of(options: ReadOptions, row: Any) -> RowFilter | None:
    """Return the predicate of ``?filter=``, None without one. ``row``: the rows' type. Raises BadRequest."""
    if not options.filter:
        return None
    try:
        return await row_filter(options.filter, row)
    except BadFilter as error:
        raise BadRequest(f"Failed to create boolean expression evaluator: {error}") from error


async def filtered(rows: list[Any], options: ReadOptions, row: Any) -> Sequence[Any]:
    """Apply ``?filter=``. ``row``: the rows' type. Raises BadRequest."""
    return await matching(rows, await filter_of(options, row))


async def near_location(ctx: Context, options: ReadOptions) -> Location | None:
    """Return the location that ``?near=`` refers to."""
    return await location_near(ctx.backend, options.near, ctx.agent.node_row(), "") if options.near else None


def nearest(origin: Location | None, locate: Callable[[T], Location]) -> Callable[[T], Any] | None:
    """Return the sort key for ``?near=``: that node's rows first, then its zone, its region, and the rest."""
    return None if origin is None else lambda row: distance(origin, locate(row))


def has_meta(meta: Mapping[str, str], options: ReadOptions) -> bool:
    """Whether a node's metadata has all of ``?node-meta=``."""
    return options.node_meta.items() <= meta.items()


def query_response(result: ReadResult, value: Any) -> web.Response:
    """Return a JSON response with the query result's headers."""
    return json_response(value, headers=result.headers)


async def rows_response(
    ctx: Context,
    request: web.Request,
    result: ReadResult,
    kind: type[T],
    shape: Callable[[T], Any],
    row: Any = None,
    *,
    keep: Callable[[T], bool] | None = None,
    order: Callable[[T], Any] | None = None,
    transform: Callable[[T], T] | None = None,
) -> web.StreamResponse:
    """Return a result's rows as a JSON list, which is cached until the rows change.

    The rows are read as ``kind``, selected by ``keep``, sorted by ``order``, and passed to ``shape``. These functions
    may depend only on the row and the URL. ``row`` is the type that ``shape`` returns, if ``?filter=`` applies.
    ``transform`` is applied before ``shape``. It may depend on anything, so it disables caching.
    """
    matches = None if row is None else await filter_of(result.options, row)
    rows = result.raw or []
    # Sorting by distance from another node also depends on that node's row.
    is_cacheable = transform is None and result.options.near in ("", "_agent") and len(rows) <= CACHED_ROWS_MAX

    def shape_all(batch: Sequence[Any]) -> list[Any]:
        kept = typed_rows(batch, kind) if keep is None else filter(keep, typed_rows(batch, kind))
        return list(map(shape, kept if transform is None else map(transform, kept)))

    body = ctx.rendered.get(request.raw_path, rows) if is_cacheable else None
    if body is None:
        variant = _variant(request) if transform is None and isinstance(rows, PagedRows) else None
        ordered = rows if order is None else await sorted_rows(rows, kind, order)
        response = await list_response(ordered, shape_all, result.headers, variant, matches)
        if not (is_cacheable and isinstance(response, web.Response)):
            return response
        ctx.rendered.put(request.raw_path, rows, cast(bytes, response.body))
    else:
        response = json_response(body, headers=result.headers)
    if result.query is not None:
        record_query(request, *result.query)
    return response


def _variant(request: web.Request) -> tuple[Any, ...]:
    """Return the parts of a request that may affect how a row is shown."""
    return request.path, *(item for item in request.query.items() if item[0] not in _READ_PARAMS)
