"""``/v1/health``: instances and the health checks that apply to them."""

from functools import partial
from typing import Any

from aiohttp import web

from node.api.http.endpoints.central_config import central_config, merged_tables
from node.api.http.reads.reading import (
    ReadResult,
    has_meta,
    near_location,
    nearest,
    read,
    rows_response,
)
from node.api.http.requests.context import FILTER, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.requests.options import instance_params, query_bool, subject_params
from node.api.http.responses.catalog import HealthRow
from node.api.http.responses.shapes import check_row, health_shape, peer_health_shape
from node.backend.fairness.pages import select
from node.backend.selection.locality import Location, location_of_instance
from raftstate.model.rows.catalog import PASSING, STATUSES, Check, InstanceHealth, Node

routes = Routes("health", read=FILTER)


def _passing(request: web.Request) -> bool:
    """Return whether only healthy instances are requested. ``?passing`` without a value counts as true."""
    return request.query.get("passing") == "" or query_bool(request, "passing")


async def _instances(ctx: Context, request: web.Request, query: str, params: dict[str, Any]) -> web.StreamResponse:
    _passing(request)  # an invalid value must not wait
    result = await read(ctx, request, query, params, depends_on=merged_tables(request))
    return await instances_response(ctx, request, result)


async def instances_response(ctx: Context, request: web.Request, result: ReadResult) -> web.StreamResponse:
    """Return instances with their health, selected and sorted as the request specifies."""
    passing = _passing(request)
    origin = await near_location(ctx, result.options)
    central = await central_config(ctx, request)

    def keep(row: InstanceHealth) -> bool:
        return (not passing or row.status() == PASSING) and has_meta(row.node.meta, result.options)

    order = nearest(origin, location_of_instance)
    shape = partial(peer_health_shape, peer.lower()) if (peer := request.query.get("peer")) else health_shape
    return await rows_response(
        ctx, request, result, InstanceHealth, shape, HealthRow, keep=keep, order=order, transform=central
    )


@routes.add("GET", "/v1/health/service/{service:.*}", response=list[HealthRow])
async def service(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A service's instances with their health."""
    return await _instances(ctx, request, "health.service", instance_params(request))


@routes.add("GET", "/v1/health/connect/{service:.*}", response=list[HealthRow])
async def connect(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The proxies and Connect-native instances that serve a service, with their health."""
    return await _instances(ctx, request, "health.connect", subject_params(request, "service"))


async def _checks(ctx: Context, request: web.Request, query: str, params: dict[str, Any]) -> web.StreamResponse:
    # The query's index covers the nodes' metadata, but that of a cached view covers only its rows.
    tables = ["nodes"] if "node-meta" in request.query and "cached" in request.query else []
    result = await read(ctx, request, query, params, depends_on=tables)
    if result.options.node_meta:
        nodes = await ctx.backend.query("catalog.nodes", {"node_meta": dict(result.options.node_meta)}, mode="stale")
        names = {row.node for row in nodes.decode(list[Node])}
        result.raw = await select(result.rows(Check), lambda row: row.node in names)
        result.query = None  # the response also depends on the nodes
    # A check does not include its node's locality, so ?near= only moves the named node's checks to the front.
    order = nearest(await near_location(ctx, result.options), _location_of_check)
    return await rows_response(ctx, request, result, Check, check_row, Check, order=order)


def _location_of_check(check: Check) -> Location:
    return Location(check.node)


@routes.add("GET", "/v1/health/node/{node:.*}", response=list[Check])
async def node(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All checks of a node."""
    return await _checks(ctx, request, "health.node", subject_params(request, "node"))


@routes.add("GET", "/v1/health/checks/{service:.*}", response=list[Check])
async def checks(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The checks of a service's instances."""
    return await _checks(ctx, request, "health.checks", subject_params(request, "service"))


@routes.add("GET", "/v1/health/state/{state:.*}", response=list[Check])
async def state(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All checks in a state."""
    requested = request.match_info["state"]
    if requested not in (*STATUSES, "any", "unknown", "maintenance"):  # no check has the last two
        raise BadRequest(f"Invalid health state {requested!r}: use any, passing, warning, critical or unknown")
    return await _checks(ctx, request, "health.state", {"state": requested})
