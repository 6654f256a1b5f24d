"""``/v1/mesh``: live traffic between services (Lictor extension)."""

import asyncio
import re
import uuid
from urllib.parse import quote

import msgspec
from aiohttp import web

from node.api.http.reads.observed_calls import observed_calls
from node.api.http.reads.tap_limits import callers_with_old_connections, is_unreported, may_read_requests
from node.api.http.requests.context import ACL_READ, FILTER, OPERATOR_READ, Context, Routes, requires_write
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.requests.options import path_part, read_options
from node.api.http.responses.mesh import MeshSeen, MeshTokens, MeshTraffic
from node.api.http.responses.respond import filtered_by_acls, json_response, query_headers
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import GetTokenUsers, ReadTap, TapReply, TapRequest
from node.observability.traffic.view import service_modes
from raftstate.model.proxy.traffic import Tap
from raftstate.model.reason_codes import NO_PROTOCOL, REASON_HEADER
from raftstate.model.values.input_warnings import WARNING_HEADER
from raftstate.model.values.wording import join_names
from raftstate.model.wire import to_json, to_msgpack

routes = Routes("mesh", read=FILTER, write=FILTER)
TAP_POLL_S = 0.3
_STATUS = re.compile(r"[1-5](xx|[0-9]{2})|0")
_METHOD = re.compile(r"[A-Z0-9_-]+")
_NO_PROTOCOL = (
    "the protocol is tcp or not declared, so a tap sees only connections, without paths, methods or statuses. "
    'To see requests, set Protocol = "http" in the service-defaults entry'
)
_OLD_CONNECTIONS = (
    "calls from {} use connections from before the protocol was declared, so their requests do not appear until "
    "those connections are reopened"
)
_UNREPORTED = "Envoy cannot be tapped, so the calls that it receives do not appear. Use its access log"
_FILTERS = ("source", "path", "method", "status")


@routes.add("GET", "/v1/mesh/traffic", response=MeshTraffic)
async def traffic(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Call, error and rejection rates between services, from all sidecars. Supports blocking queries."""
    options = read_options(request.query, request.headers, ctx.options.default_wait_s)
    index, value = await ctx.mesh.read(options.min_index, options.wait_s)
    contact = ctx.backend.contact()
    headers = query_headers(index, contact.known_leader, contact.last_contact_ms, "stale")
    body = service_modes(value["Sidecars"]) | value
    return json_response(body, headers=headers | filtered_by_acls(ctx.mesh.filtered))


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

    ``?source=&path=&method=&status=`` filter the calls. A filter that cannot match is refused, and a warning says
    what the tap cannot see.
    """
    spec = _tap(request)
    response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson", "Cache-Control": "no-store"})
    response.headers.extend(await _limits(ctx, spec))
    reply = await _read_tap(ctx, TapRequest(spec))
    await response.prepare(request)
    while request.transport is not None and not request.transport.is_closing():
        # Write even when idle, to detect a disconnected reader so that the sidecars can stop tapping.
        await response.write(b"".join(to_json(call) + b"\n" for call in reply.calls) or b"\n")
        await asyncio.sleep(TAP_POLL_S)
        reply = await _read_tap(ctx, TapRequest(spec, reply.after))
    return response


async def _limits(ctx: Context, spec: Tap) -> list[tuple[str, str]]:
    """Return the headers that say what a tap cannot see. Raises HttpError if its filters need that."""
    headers = []
    if not await may_read_requests(ctx, spec.service):
        if spec.path or spec.method or spec.status not in ("", "0"):
            raise HttpError(400, f"this filter cannot match: {_NO_PROTOCOL}", reason=NO_PROTOCOL)
        headers += [(WARNING_HEADER, _NO_PROTOCOL), (REASON_HEADER, NO_PROTOCOL)]
    elif callers := await callers_with_old_connections(ctx, spec.service):
        headers.append((WARNING_HEADER, _OLD_CONNECTIONS.format(quote(join_names(callers), safe=" ,:/@"))))
    if await is_unreported(ctx, spec.service):
        headers.append((WARNING_HEADER, _UNREPORTED))
    return headers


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
    source = query.get("source", "")
    if path and not path.startswith("/"):
        raise BadRequest("path must begin with a slash, such as /orders")
    if "?" in path or path.endswith("*"):
        raise BadRequest("path is a literal prefix, and a tap sees no query: remove the * or the part from ?")
    if method and not _METHOD.fullmatch(method):
        raise BadRequest("method must be one HTTP method, such as GET")
    if "*" in source or "," in source:
        raise BadRequest("source must be one service, instance or address: omit it to see all callers")
    return Tap(uuid.uuid4().hex, service, source, path, method, status)
