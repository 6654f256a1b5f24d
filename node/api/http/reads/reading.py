"""The read path shared by all read endpoints: blocking, staleness and headers, for any source."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeForm, cast

import msgspec
from aiohttp import web

from node.api.http.reads.lists import list_response
from node.api.http.reads.outages import query_or_park, until_leader
from node.api.http.reads.plan import ReadPlan, plan_read
from node.api.http.reads.selectors import RowFilter, matching, row_filter
from node.api.http.reads.sources import Source, source_of
from node.api.http.reads.view_rows import sorted_rows, typed_rows
from node.api.http.requests.body import Parked, record_query
from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest
from node.api.http.requests.options import ReadOptions, read_options
from node.api.http.responses.respond import filtered_by_acls, json_response, query_headers
from node.backend.fairness.pages import PagedRows
from node.backend.interface import UNREACHED_WAIT_S, QueryResult
from node.backend.selection.locality import Location, distance
from node.backend.selection.prepared_queries import location_near
from node.backend.selection.wan_addresses import translate_result
from node.backend.state_reads.lock_reads import shows_lock
from node.errors import NodeError, Refused
from raftstate.model.values.filter import BadFilter
from raftstate.state.dependencies import DEPENDS_ON

CACHED_ROWS_MAX = 1024
"""For a longer list, only the pages are cached."""
_READ_PARAMS = frozenset({"index", "wait", "stale", "consistent", "token", "pretty"})


class ReadResult(msgspec.Struct):
    """A query's result with its response headers. ``raw`` holds model values or builtins."""

    raw: Any
    index: int
    headers: dict[str, str]
    options: ReadOptions
    query: tuple[str, dict[str, Any], Any] | None = None
    """Set if the response can be cached: the query's name and parameters, and its result before local filtering."""

    def decode[T](self, kind: TypeForm[T]) -> T:
        """Return the value as a model type."""
        value: T = msgspec.convert(self.raw, kind, from_attributes=False)
        return value

    def rows[T](self, kind: type[T]) -> list[T]:
        """Return the value as a new list of model values."""
        if self.raw and type(self.raw[0]) is kind:
            return list(self.raw)
        rows: list[T] = self.decode(cast(Any, list)[kind])
        return rows

    def optional[T](self, kind: type[T]) -> T | None:
        """Return the value as a model type, or None."""
        return self.raw if self.raw is None or type(self.raw) is kind else self.decode(kind)

    @property
    def value(self) -> Any:
        """Return the value as builtins."""
        return msgspec.to_builtins(self.raw, builtin_types=(bytes,))


async def read(
    ctx: Context,
    request: web.Request,
    name: str,
    params: dict[str, Any] | None = None,
    *,
    rows: bool = True,
    depends_on: Sequence[str] = (),
) -> ReadResult:
    """Run a query with the request's read options. ``rows``: the value is a list that a view can cache.

    ``depends_on``: the tables that the handler reads afterwards (`raftstate.state.dependencies`).

    A blocking query that has to wait raises :class:`Parked` if the listener can hold the request without a task. The
    handler runs again when there may be a new result.
    """
    if depends_on and not request.query.get("peer"):
        return await read(ctx, request, name, {**(params or {}), DEPENDS_ON: list(depends_on)}, rows=rows)
    options = read_options(request.query, request.headers, ctx.options.default_wait_s)
    source = source_of(ctx, request, name, params or {}, prefers_view=options.cached and rows)
    plan = plan_read(source, options, request)

    result = await query_or_park(source, plan, options)
    cache_status = plan.cache_status
    if result.last_contact_ms / 1000 > plan.max_age_s and (fresh := await _revalidate(source, result, options)):
        result = fresh
        cache_status = cache_status and "MISS"
    _park_if_unchanged(source, plan, options, result)

    outcome = ReadResult(result.raw, result.index, headers_of(result), options)
    if cache_status:
        outcome.headers |= {"X-Cache": cache_status, "Age": str(result.last_contact_ms // 1000)}
    if source.is_remote and ctx.agent.options.translate_wan_addrs:
        outcome.raw = translate_result(name, result.raw)
    if plan.is_repeatable and not (options.min_index or source.reports_on_other_rows()):
        outcome.query = (name, source.params, result.raw if result.unfiltered is msgspec.UNSET else result.unfiltered)
    return outcome


def _park_if_unchanged(source: Source, plan: ReadPlan, options: ReadOptions, result: QueryResult) -> None:
    """Raise Parked if a blocking query must wait for another result."""
    index = options.min_index
    if plan.parks_on is None or result.ends_wait(index):
        return
    wait_s = options.wait_s
    if not result.has_reached(index):
        if result.known_leader and plan.has_waited:
            return
        if result.known_leader:
            wait_s = min(wait_s, UNREACHED_WAIT_S)
        elif not source.is_remote:  # this node may only be behind
            raise until_leader(source, index, wait_s)
    is_lock = plan.mode != "stale" and shows_lock(source.name, result.raw)
    raise Parked(
        plan.parks_on, source.name, source.params, index, wait_s, stale=plan.is_repeatable, guards_lock=is_lock
    )


async def _revalidate(source: Source, result: QueryResult, options: ReadOptions) -> QueryResult | None:
    """Return the leader's result in place of one that is too old; None if ``stale-if-error`` allows the old one."""
    try:
        # Another cluster's default mode may be served from a watch.
        return await source.query("consistent" if source.is_remote else "default")
    except Refused:
        raise
    except NodeError:
        if options.stale_if_error_s is None or result.last_contact_ms / 1000 > options.stale_if_error_s:
            raise
        return None


def headers_of(result: QueryResult) -> dict[str, str]:
    """Return the response headers for a query result."""
    consistency = consistency_name(result.consistency)
    headers = query_headers(result.index, result.known_leader, result.last_contact_ms, consistency)
    return headers | filtered_by_acls(True) if result.filtered else headers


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


def nearest[T](origin: Location | None, locate: Callable[[T], Location]) -> Callable[[T], Any] | None:
    """Return the sort key for ``?near=``: that node's rows first, then its zone, its region, and the rest."""
    return None if origin is None else lambda row: distance(origin, locate(row))


def has_meta(meta: Mapping[str, str], options: ReadOptions) -> bool:
    """Whether a node's metadata has all of ``?node-meta=``."""
    return options.node_meta.items() <= meta.items()


def query_response(result: ReadResult, value: Any) -> web.Response:
    """Return a JSON response with the query result's headers."""
    return json_response(value, headers=result.headers)


async def rows_response[T](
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
