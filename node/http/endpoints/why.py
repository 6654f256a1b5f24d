"""``GET /v1/mesh/why``: the first problem that blocks calls between two services (Lictor extension)."""

from __future__ import annotations

import asyncio

from aiohttp import web

from node.access.permissions import Permission, intention_permission
from node.diagnosis.call_facts import Facts
from node.diagnosis.instance_status import Reason
from node.diagnosis.remedies import without_why
from node.diagnosis.request import parse_url
from node.diagnosis.why import CAUSES, instance_problems
from node.errors import Refused
from node.http.context import Context
from node.http.endpoints.intentions import resolve_reference
from node.http.endpoints.mesh_status import RESTRICTED, report_of
from node.http.endpoints.why_calls import diagnose_calls
from node.http.endpoints.why_names import called_service
from node.http.endpoints.why_remote import locate
from node.http.endpoints.why_url import explain_url
from node.http.errors import BadRequest
from node.http.evidence import may_diagnose
from node.http.permit import require_permissions
from node.http.respond import json_response
from node.http.responses.mesh import InstanceProbe, Why
from raftstate.acl import READ
from raftstate.model.wire import from_fields_of

PARAMETERS = frozenset({"source", "destination", "method", "path", "url", "dc", "datacenter", "token"})


async def why(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Diagnose calls from one service or instance to another. The caller's agent sends probes."""
    query = request.query
    if unknown := set(query) - PARAMETERS:
        raise BadRequest(
            f"unknown parameter {min(unknown)!r}; the supported parameters are source, destination, method, path, url"
        )
    if "url" in query:
        return await _explain_url(ctx, query["url"], query.get("method", "").upper() or "GET")
    if not query.get("source") or not query.get("destination"):
        raise BadRequest("source and destination are required")
    path, method = query.get("path", ""), query.get("method", "").upper()
    if path and not path.startswith("/"):
        raise BadRequest("path must begin with /")
    called = await called_service(ctx, query["destination"])
    source, destination = await asyncio.gather(
        resolve_reference(ctx, query["source"]), resolve_reference(ctx, called)
    )
    (caller, _), (callee, _) = await locate(ctx, source[0]), await locate(ctx, destination[0])
    permissions = (Permission("service", READ, caller), Permission("service", READ, callee))
    require_permissions(request, *permissions, intention_permission(callee, READ))
    request_line = (method or "GET", path or "/") if path or method else None
    facts, reason = await diagnose_calls(ctx, source, destination, request_line)
    probes = tuple(
        from_fields_of(InstanceProbe, callee.probe, instance=callee.id, node=callee.node)
        for callee in facts.callees
        if callee.probe is not None
    )
    visible = (*(() if facts.hidden_callers else facts.callers), *(() if facts.hidden_callees else facts.callees))
    problems = instance_problems(visible, reason.cause)
    return _respond(reason, tried=probes, troubles=problems)


async def _explain_url(ctx: Context, text: str, method: str) -> web.StreamResponse:
    """Explain one request to a gateway."""
    if not may_diagnose(ctx):
        raise Refused(f"Permission denied: {RESTRICTED}", http_status=403)
    try:
        url = parse_url(text)
    except ValueError as error:
        raise BadRequest(f"url is invalid: {error}") from None

    await ctx.mesh.refresh()
    report = await report_of(ctx)

    async def explain_calls(gateway: str, service: str, request: tuple[str, str], sent: str) -> tuple[Facts, Reason]:
        return await diagnose_calls(
            ctx, (gateway, ""), (service, ""), request, include_jwt=False, sent_target=sent, problems=report.problems
        )

    steps, reason = await explain_url(ctx, url, method, report, explain_calls)
    return _respond(reason, tried=(), troubles=[], steps=tuple(steps))


def _respond(reason: Reason, **details: object) -> web.StreamResponse:
    """Return the response. A problem that ``lictor status`` found may advise ``lictor why``, which has just run."""
    remedy = without_why(reason.remedy)
    return json_response(from_fields_of(Why, reason, status=CAUSES[reason.cause], remedy=remedy, **details))
