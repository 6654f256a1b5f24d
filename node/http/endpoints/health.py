"""``/v1/health``: instances and the health checks that apply to them."""

from __future__ import annotations

from typing import Any

from aiohttp import web

from node.http.context import FILTER, Context, Routes
from node.http.endpoints.central_config import central_config
from node.http.errors import BadRequest
from node.http.options import instance_params, query_bool, subject_params
from node.http.reading import (
    Reading,
    filter_of,
    near_location,
    nearest,
    query_response,
    read,
    rows_response,
    with_meta,
)
from node.http.respond import json_list
from node.http.responses.catalog import HealthRow
from node.http.shapes import check_row, health_shape
from node.queries.locality import Location, location_of_instance
from raftstate.model.catalog import PASSING, STATUSES, Check, InstanceHealth, Node

routes = Routes("health", read=FILTER)


def _passing(request: web.Request) -> bool:
    """Return whether only healthy instances are requested. ``?passing`` without a value counts as true."""
    return request.query.get("passing") == "" or query_bool(request, "passing")


async def _instances(ctx: Context, request: web.Request, query: str, params: dict[str, Any]) -> web.Response:
    passing = _passing(request)
    reading = await read(ctx, request, query, params)
    here, central = await near_location(ctx, reading.options), await central_config(ctx, request)

    def rows() -> list[InstanceHealth]:
        found = reading.decode(list[InstanceHealth])
        if passing:
            found = [row for row in found if row.status() == PASSING]
        if reading.options.cached:
            found.sort(key=lambda row: (row.service.id, row.service.node))
        found = with_meta(found, reading.options, lambda row: row.node.meta)
        return nearest(found, here, location_of_instance)

    return await rows_response(ctx, request, reading, rows, health_shape, HealthRow, central)


@routes.add("GET", "/v1/health/service/{service:.*}", response=list[HealthRow])
async def service(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A service's instances with their health."""
    return await _instances(ctx, request, "health.service", instance_params(request))


@routes.add("GET", "/v1/health/connect/{service:.*}", response=list[HealthRow])
async def connect(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The proxies and Connect-native instances that serve a service, with their health."""
    return await _instances(ctx, request, "health.connect", subject_params(request, "service"))


async def _checks(ctx: Context, reading: Reading) -> web.Response:
    rows, here = reading.decode(list[Check]), await near_location(ctx, reading.options)
    if reading.options.cached:
        rows.sort(key=lambda row: (row.node, row.check_id))
    if reading.options.node_meta:
        nodes = await ctx.backend.query("catalog.nodes", {"node_meta": dict(reading.options.node_meta)}, mode="stale")
        names = {row.node for row in nodes.decode(list[Node])}
        rows = [row for row in rows if row.node in names]
    # A check does not include its node's locality, so only the checks of the node itself are sorted first.
    rows = nearest(rows, here, lambda row: Location(row.node))
    keep = filter_of(reading.options, Check)
    return query_response(reading, await json_list(rows, check_row, keep))


@routes.add("GET", "/v1/health/node/{node:.*}", response=list[Check])
async def node(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All checks of a node."""
    return await _checks(ctx, await read(ctx, request, "health.node", subject_params(request, "node")))


@routes.add("GET", "/v1/health/checks/{service:.*}", response=list[Check])
async def checks(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The checks of a service's instances."""
    return await _checks(ctx, await read(ctx, request, "health.checks", subject_params(request, "service")))


@routes.add("GET", "/v1/health/state/{state:.*}", response=list[Check])
async def state(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All checks in a state."""
    wanted = request.match_info["state"]
    if wanted not in (*STATUSES, "any", "unknown"):
        raise BadRequest(f"Invalid health state {wanted!r}: use any, passing, warning, critical or unknown")
    return await _checks(ctx, await read(ctx, request, "health.state", {"state": wanted}))
