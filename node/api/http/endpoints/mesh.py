"""``/v1/mesh``: live traffic between services (Lictor extension)."""

from __future__ import annotations

import asyncio
import re
import uuid

import msgspec
from aiohttp import web

from node.api.http.reads.observed_calls import observed_calls
from node.api.http.requests.context import ACL_READ, FILTER, OPERATOR_READ, Context, Routes, requires_write
from node.api.http.requests.errors import BadRequest
from node.api.http.requests.options import path_part, read_options
from node.api.http.responses.mesh import MeshSeen, MeshTokens, MeshTraffic
from node.api.http.responses.respond import filtered_by_acls, json_response, query_headers
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import GetTokenUsers, ReadTap, TapReply, TapRequest
from raftstate.model.proxy.traffic import Tap
from raftstate.model.wire import to_json, to_msgpack

routes = Routes("mesh", read=FILTER, write=FILTER)
TAP_POLL_S = 0.3
_STATUS = re.compile(r"[1-5](xx|[0-9]{2})|0")
_FILTERS = ("source", "path", "method", "status")


@routes.add("GET", "/v1/mesh/traffic", response=MeshTraffic)
async def traffic(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Call, error and rejection rates between services, from all sidecars. Supports blocking queries."""
    options = read_options(request.query, request.headers)
    index, value = await ctx.mesh.read(options.min_index, options.wait_s)
    contact = ctx.backend.contact()
    headers = query_headers(index, contact.known_leader, contact.last_contact_ms, "stale")
    return json_response(value, headers=headers | filtered_by_acls(ctx.mesh.filtered))


@routes.add("GET", "/v1/mesh/tokens", access=ACL_READ, response=MeshTokens)
async def tokens(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The sidecars, gateways, registrations and agents that depend on each ACL token."""
    await ctx.mesh.refresh()
    return json_response(await call_operator(ctx.unfiltered, GetTokenUsers()))


@routes.add("GET", "/v1/mesh/seen", access=OPERATOR_READ, response=MeshSeen)
async def seen(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All calls between services that the servers remember, with methods and paths where known.

    ``?shared`` adds the calls in the datacenters that share this one's intentions. ``?unfolded`` keeps the values
    that only look like IDs.
    """
    body = await observed_calls(ctx, shared="shared" in request.query, unfolded="unfolded" in request.query)
    return json_response(body)


@routes.add("GET", "/v1/mesh/tap/{service:.*}", access=requires_write("service"), response=bytes, streams=True)
async def tap(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Stream the calls to a service, or through a gateway, as JSON lines. Empty lines are keepalives.

    ``?source=&path=&method=&status=`` filter the calls.
    """
    spec = _tap(request)
    response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson", "Cache-Control": "no-store"})
    reply = await _read_tap(ctx, TapRequest(spec))
    await response.prepare(request)
    while request.transport is not None and not request.transport.is_closing():
        # Write even when idle, to detect a disconnected reader so that the sidecars can stop tapping.
        await response.write(b"".join(to_json(call) + b"\n" for call in reply.calls) or b"\n")
        await asyncio.sleep(TAP_POLL_S)
        reply = await _read_tap(ctx, TapRequest(spec, reply.after))
    return response


async def _read_tap(ctx: Context, request: TapRequest) -> TapReply:
    return msgspec.convert(await call_operator(ctx.unfiltered, ReadTap(to_msgpack(request))), TapReply)


def _tap(request: web.Request) -> Tap:
    """Return the tap that a request asks for. Raises BadRequest."""
    query = request.query
    status = query.get("status", "").lower()
    if status and not _STATUS.fullmatch(status):
        raise BadRequest("status must be an HTTP status code such as 503, or a class such as 5xx")
    if unknown := set(query) - {*_FILTERS, "dc", "datacenter", "token"}:
        raise BadRequest(f"unknown parameter {min(unknown)!r}; the supported parameters are {', '.join(_FILTERS)}")
    service = path_part(request, "service", "service name")
    path = query.get("path", "")
    method = query.get("method", "").upper()
    return Tap(uuid.uuid4().hex, service, query.get("source", ""), path, method, status)
