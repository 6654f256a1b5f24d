"""``/v1/mesh``: live traffic between services (Lictor extension)."""

from __future__ import annotations

import asyncio
import re
import uuid
from typing import Any

import msgspec
from aiohttp import web

from node.api.http.endpoints.intentions import IntentionBody, name_of, prepare_intention, source_of, with_identities
from node.api.http.reads.shared_datacenters import SharedResults, read_shared
from node.api.http.requests.context import ACL_READ, FILTER, OPERATOR_READ, Context, Routes, requires_write
from node.api.http.requests.errors import BadRequest
from node.api.http.requests.options import path_part, read_options
from node.api.http.responses.mesh import MeshSeen, MeshTokens, MeshTraffic
from node.api.http.responses.respond import filtered_by_acls, json_response, query_headers
from node.api.http.writes.writing import body_as
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import GetObservedCalls, GetTokenUsers, ReadTap, TapReply, TapRequest
from node.backend.selection.gateways import entries_of
from node.config.input.config_entries import stored_entry
from node.errors import Refused
from node.observability.traffic.egress import egress_effects, narrow_callers
from node.observability.traffic.shared_traffic import combined_seen
from node.observability.traffic.simulate import Effect, changed, simulated, unchecked_effect
from proxy.authz import compile_policy
from raftstate.model.proxy.traffic import Tap
from raftstate.model.rows.intention import ALLOW, DENY, Intention
from raftstate.model.wire import Wire, to_json, to_msgpack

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
    """All calls between services that the agents have recorded, with methods and paths where known.

    ``?shared`` adds the calls in the datacenters that share this one's intentions.
    """
    own = await call_operator(ctx.unfiltered, GetObservedCalls())
    shared = await read_shared(ctx, _seen) if "shared" in request.query else SharedResults[Any]()
    body = combined_seen(own, shared.results) if shared.results else own
    return json_response(body | {"Unchecked": shared.unchecked})


async def _seen(ctx: Context) -> Any:
    """Return a datacenter's recorded calls. Raises Refused without ``operator:read``."""
    if not ctx.may_read("operator", ""):
        raise Refused("Permission denied: the token lacks operator:read", http_status=403)
    return await call_operator(ctx.unfiltered, GetObservedCalls())


class SimulateBody(Wire, frozen=True):
    """A change of intentions."""

    intentions: tuple[IntentionBody, ...] = ()
    """Intentions to create or replace. Names are services, or ``service:instance``."""
    delete: tuple[str, ...] = ()
    """IDs."""
    default: str = ""
    """``allow`` or ``deny`` for calls that match no intention; empty keeps the current default."""
    config_entries: tuple[dict[str, Any], ...] = ()
    """Entries to create or replace. Their effect on connections that leave the mesh is predicted."""


@routes.add("PUT", "/v1/mesh/simulate", body=SimulateBody, response=list[Effect])
async def simulate(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Predict which observed calls a change of intentions would block or allow, without applying it.

    It covers every datacenter that shares the intentions. ``Default`` applies only to the request's datacenter.
    """
    body = await body_as(ctx, request, SimulateBody, optional=True)
    if body.default not in ("", ALLOW, DENY):
        raise BadRequest(f"Default must be allow or deny, not {body.default[:40]!r}")
    upserts = [_intention(await with_identities(ctx, intention)) for intention in body.intentions]
    existing = (await ctx.backend.query("intentions.list", {})).decode(list[Intention])
    if unknown := set(body.delete) - {item.id for item in existing}:
        raise BadRequest(f"cannot delete intention {min(unknown)[:80]!r}: it does not exist")
    default = ctx.default_allow
    after = changed(existing, upserts, body.delete), body.default == ALLOW if body.default else default
    pairs, hidden = await _pairs(ctx, ctx)
    effects = simulated(pairs, (existing, default), after) + await _egress_effects(ctx, ctx, body, after)

    async def effects_in(other: Context) -> tuple[list[Effect], bool]:
        other_pairs, is_filtered = await _pairs(other, ctx)
        policy = after[0], other.default_allow
        rows = simulated(other_pairs, (existing, other.default_allow), policy)
        return rows + await _egress_effects(other, ctx, body, policy), is_filtered

    if upserts or body.delete or body.config_entries:
        shared = await read_shared(ctx, effects_in)
        if shared.results or shared.unchecked:
            results = {ctx.datacenter: (effects, hidden)} | shared.results
            hidden = any(is_filtered for _, is_filtered in results.values())
            effects = [
                msgspec.structs.replace(row, datacenter=name) for name, (rows, _) in results.items() for row in rows
            ]
            effects += (unchecked_effect(name, error) for name, error in shared.unchecked.items())
    return json_response(effects, headers=filtered_by_acls(hidden))


async def _egress_effects(
    ctx: Context, origin: Context, body: SimulateBody, intentions: tuple[list[Intention], bool]
) -> list[Effect]:
    """Return the effects of the body's entries on the connections that leave the mesh. Raises BadRequest."""
    if not body.config_entries:
        return []
    before = await entries_of(ctx.backend)
    try:
        after = {**before, **{(kind, name): entry for kind, name, entry in map(stored_entry, body.config_entries)}}
    except ValueError as error:
        raise BadRequest(f"ConfigEntries: {error}") from None
    traffic = (await ctx.mesh.read())[1]
    rows = [row for row in traffic.get("Egress", ()) if origin.may_read("service", row["Source"])]
    running = {row["Service"] for row in traffic["Sidecars"] if row["Ready"]}
    narrow = narrow_callers(traffic["Sidecars"])
    return list(egress_effects(rows, before, after, compile_policy(*intentions), running, narrow))


async def _pairs(ctx: Context, origin: Context) -> tuple[list[dict[str, Any]], bool]:
    """Return the observed calls between services that the token may read, and whether any were filtered out.

    Methods and paths require ``operator:read``. ``origin``: the request's own context, whose permissions also apply.
    """
    try:
        pairs = (await _seen(ctx))["Pairs"]
    except Refused as error:
        if error.http_status != 403:
            raise
        pairs = [pair | {"Requests": []} for pair in (await ctx.mesh.read())[1]["Pairs"]]
    visible = [
        pair
        for pair in pairs
        if all(item.may_read("service", pair[side]) for item in (ctx, origin) for side in ("Source", "Destination"))
    ]
    return visible, ctx.mesh.filtered or len(visible) < len(pairs)


def _intention(body: IntentionBody) -> Intention:
    """Return an intention as it would be stored. Raises BadRequest."""
    if body.action == DENY:  # clients may send back the entry's JWT, which does not apply to a deny intention
        body = msgspec.structs.replace(body, jwt=None)
    row = body.intention()
    if row.action not in (ALLOW, DENY) and not row.permissions:
        raise BadRequest(
            f"{row.source_name} => {row.destination_name} needs either an Action (allow or deny) or Permissions"
        )
    source = source_of(row.source_name, "SourceName")
    destination = name_of(row.destination_name, "DestinationName")
    sides = {"source_name": source, "destination_name": destination}
    for side, name in tuple(sides.items()):
        service, colon, instance = name.partition(":")
        if colon and "/" not in name:  # peer:PEER/NAME is not an instance
            sides |= {side: instance, side.replace("name", "service"): service}
    return prepare_intention(row, **sides)


@routes.add("GET", "/v1/mesh/tap/{service:.*}", access=requires_write("service"), response=bytes, streams=True)
async def tap(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Stream the calls to a service, or through a gateway, as JSON lines. Empty lines are keepalives.

    ``?source=&path=&method=&status=`` filter the calls.
    """
    spec = _tap(request)
    response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson", "Cache-Control": "no-store"})
    tap_request = TapRequest(spec)
    reply = msgspec.convert(await call_operator(ctx.unfiltered, ReadTap(to_msgpack(tap_request))), TapReply)
    await response.prepare(request)
    while request.transport is not None and not request.transport.is_closing():
        # Write even when idle, to detect a disconnected reader so that the sidecars can stop tapping.
        await response.write(b"".join(to_json(call) + b"\n" for call in reply.calls) or b"\n")
        await asyncio.sleep(TAP_POLL_S)
        tap_request = TapRequest(spec, reply.after)
        reply = msgspec.convert(await call_operator(ctx.unfiltered, ReadTap(to_msgpack(tap_request))), TapReply)
    return response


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
