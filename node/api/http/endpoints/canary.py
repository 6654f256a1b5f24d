"""``/v1/canary``: canary rollouts. A Lictor extension."""

from __future__ import annotations

from typing import Any

import msgspec
from aiohttp import web
from msgspec.structs import replace

from node.api.http.reads.reading import query_response, read, rows_response
from node.api.http.requests.context import FILTER, Context, Routes, requires_read, requires_write
from node.api.http.requests.errors import BadRequest, HttpError, NotFound
from node.api.http.requests.options import query_bool
from node.api.http.responses.respond import json_response
from node.api.http.writes.ids import new_id
from node.api.http.writes.writing import body_as
from node.backend.protocol.canary_rpcs import (
    Action,
    CanaryStatus,
    ChangeCanary,
    NewCanary,
    ResetCanary,
    StartCanary,
    StartedCanary,
    require_id,
    status_of,
)
from node.backend.protocol.declarations import OperatorRpc, call_operator
from node.errors import Unsupported
from raftstate.model.rows.canary import Canary
from raftstate.model.wire import Wire

routes = Routes("canary", read=requires_read("service"), write=requires_write("service"))
_OLDER_SERVERS = "canary rollouts need release 0.7.0 on all servers: finish the upgrade first"


class CanaryChange(Wire, frozen=True):
    """What to do to a rollout."""

    action: Action
    id: str = ""
    """If set, the action is refused unless the rollout has this ID."""


@routes.add("GET", "/v1/canaries", access=FILTER, response=list[CanaryStatus])
async def list_all(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Each service's current or last rollout."""
    try:
        result = await read(ctx, request, "canary.list")
    except Unsupported:
        return json_response([])
    return await rows_response(ctx, request, result, Canary, status_of, CanaryStatus)


@routes.add("GET", "/v1/canary/{service}", response=CanaryStatus)
async def get(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A service's current or last rollout."""
    service = request.match_info["service"]
    try:
        result = await read(ctx, request, "canary.get", {"service": service}, rows=False)
    except Unsupported:
        raise NotFound(_OLDER_SERVERS) from None
    if (canary := result.optional(Canary)) is None:
        raise HttpError(404, f"{service} has no canary rollout", result.headers)
    return query_response(result, status_of(canary))


@routes.add("PUT", "/v1/canary/{service}", body=NewCanary, response=StartedCanary)
async def start(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Start a rollout. With ``?dry-run=true``, only return its entries."""
    body = await body_as(ctx, request, NewCanary)
    dry_run = query_bool(request, "dry-run")
    rpc = StartCanary(request.match_info["service"], body, dry_run, new_id(request, "canary"))
    if body.has_thresholds:
        await _require_thresholds(ctx, rpc)
    return json_response(await _call(ctx, rpc))


async def _require_thresholds(ctx: Context, rpc: StartCanary) -> None:
    """Raise BadRequest if the leader would ignore the thresholds, as release 0.7.0 does."""
    planned = msgspec.convert(await _call(ctx, replace(rpc, dry_run=True)), StartedCanary)
    if not planned.status.warm_up:
        raise BadRequest("a canary's warm-up and margins need release 0.8.0 on all servers: finish the upgrade first")


@routes.add("POST", "/v1/canary/{service}", body=CanaryChange, response=CanaryStatus)
async def change(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Pause, resume, promote or abort a rollout."""
    body = await body_as(ctx, request, CanaryChange)
    service = request.match_info["service"]
    if body.id:  # a leader of release 0.13.0 would ignore it
        stored = await ctx.unfiltered.query("canary.get", {"service": service})
        if stored.raw is not None:
            require_id(stored.decode(Canary), body.id)
    return json_response(await _call(ctx, ChangeCanary(service, body.action, body.id)))


@routes.add("DELETE", "/v1/canary/{service}", response=bool)
async def reset(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Delete an ended rollout, and restore the resolver."""
    return json_response(await _call(ctx, ResetCanary(request.match_info["service"])))


async def _call(ctx: Context, rpc: OperatorRpc[Any]) -> Any:
    try:
        return await call_operator(ctx.unfiltered, rpc)
    except Unsupported:
        raise BadRequest(_OLDER_SERVERS) from None
