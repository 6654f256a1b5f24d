"""``/v1/canary``: canary rollouts. A Lictor extension."""

from aiohttp import web

from node.api.http.reads.reading import query_response, read, rows_response
from node.api.http.requests.context import FILTER, Context, Routes, requires_read, requires_write
from node.api.http.requests.errors import HttpError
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
    status_of,
)
from node.backend.protocol.declarations import call_operator
from raftstate.model.rows.canary import Canary
from raftstate.model.wire import Wire

routes = Routes("canary", read=requires_read("service"), write=requires_write("service"))


class CanaryChange(Wire, frozen=True):
    """What to do to a rollout."""

    action: Action
    id: str = ""
    """If set, the action is refused unless the rollout has this ID."""


@routes.add("GET", "/v1/canaries", access=FILTER, response=list[CanaryStatus])
async def list_all(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Each service's current or last rollout."""
    result = await read(ctx, request, "canary.list")
    return await rows_response(ctx, request, result, Canary, status_of, CanaryStatus)


@routes.add("GET", "/v1/canary/{service}", response=CanaryStatus)
async def get(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A service's current or last rollout."""
    service = request.match_info["service"]
    result = await read(ctx, request, "canary.get", {"service": service}, rows=False)
    if (canary := result.optional(Canary)) is None:
        raise HttpError(404, f"{service} has no canary rollout", result.headers)
    return query_response(result, status_of(canary))


@routes.add("PUT", "/v1/canary/{service}", body=NewCanary, response=StartedCanary)
async def start(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Start a rollout. With ``?dry-run=true``, only return its entries."""
    body = await body_as(ctx, request, NewCanary)
    dry_run = query_bool(request, "dry-run")
    rpc = StartCanary(request.match_info["service"], body, dry_run, new_id(request, "canary"))
    return json_response(await call_operator(ctx.unfiltered, rpc))


@routes.add("POST", "/v1/canary/{service}", body=CanaryChange, response=CanaryStatus)
async def change(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Pause, resume, promote or abort a rollout."""
    body = await body_as(ctx, request, CanaryChange)
    service = request.match_info["service"]
    return json_response(await call_operator(ctx.unfiltered, ChangeCanary(service, body.action, body.id)))


@routes.add("DELETE", "/v1/canary/{service}", response=bool)
async def reset(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Delete an ended rollout, and restore the resolver."""
    return json_response(await call_operator(ctx.unfiltered, ResetCanary(request.match_info["service"])))
