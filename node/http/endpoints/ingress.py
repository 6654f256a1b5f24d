"""``GET /v1/mesh/outside/:service``: a service's ingress routes and their problems (Lictor extension)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from aiohttp import web

from node.access.needs import Need, intention_need
from node.diagnosis.objects import FAILING, LISTENER, ObjectState, object_id
from node.http.context import BODY, Context, Routes
from node.http.endpoints.gateways import ingress_routes_to
from node.http.endpoints.mesh_status import report_of
from node.http.endpoints.why import explained
from node.http.permit import permit
from node.http.respond import json_response
from node.http.responses.mesh import IngressRouteStatus
from node.mesh.parties import Reason
from node.mesh.why import CAUSES, NOTHING
from node.queries.gateways import certificate_statuses_of, entries_of
from raftstate.acl import READ
from raftstate.chain.certificate_status import REMEDY, CertificateStatus, named_by_listeners
from raftstate.chain.gateway_status import Entries
from raftstate.chain.ingress_paths import IngressPath
from raftstate.model.wire import made_from

routes = Routes("outside", read=BODY)


@routes.add("GET", "/v1/mesh/outside/{service}", response=list[IngressRouteStatus])
async def outside(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The ingress routes to a service by gateway, listener and route, each with any problem that blocks it."""
    service = request.match_info["service"]
    permit(request, Need("service", READ, service), intention_need(service, READ))
    entries = await entries_of(ctx.whole)
    paths = [path for path in await ingress_routes_to(ctx, service, entries) if ctx.may_read("service", path.gateway)]
    pairs = list(dict.fromkeys((path.gateway, path.service) for path in paths))
    found = await asyncio.gather(
        *(explained(ctx, (gateway, ""), (to, ""), None, tokens=False) for gateway, to in pairs)
    )
    reasons = dict(zip(pairs, (reason for _, reason in found), strict=True))
    lacking = {one.name: one for one in await certificate_statuses_of(ctx.whole, entries) if not one.is_served}
    by_listener = {(path.gateway, path.listener): path for path in paths}
    certificates = {key: _certificate(path, entries, lacking) for key, path in by_listener.items()}
    states = {one.id: one for one in (await report_of(ctx)).objects} if paths else {}
    rows = []
    for path in paths:
        reason = certificates[path.gateway, path.listener] or reasons[path.gateway, path.service]
        rows.append(_row(path, (_entrance(path, states) if reason.cause == NOTHING else None) or reason))
    return json_response(rows)


def _entrance(path: IngressPath, states: Mapping[str, ObjectState]) -> Reason | None:
    """Return what is wrong with a path's listener, or with the certificate for its route."""
    listener = states.get(object_id(LISTENER, path.gateway, path.listener or f"port {path.port}"))
    route = states.get(object_id(*path.route.split(" ", 1)))
    for one, causes in ((listener, ("port", "certificate")), (route, ("certificate",))):
        if one is not None and one.state == FAILING and one.cause in causes:
            return Reason(one.cause, one.text, one.remedy)
    return None


def _certificate(path: IngressPath, entries: Entries, lacking: Mapping[str, CertificateStatus]) -> Reason | None:
    """Return the problem with a listener's certificates, if any. ``lacking``: those not issued yet."""
    listener = f"listener {path.listener} of the gateway {path.gateway}"
    if path.missing:
        text = f"{listener} refers to certificates that do not exist: {', '.join(path.missing)}"
        return Reason("certificate", text, "write their configuration entries; see docs/tasks/ingress.md")
    for name in named_by_listeners(entries, path.gateway, path.listener):
        if (one := lacking.get(name)) is not None:
            return Reason("certificate", f"{listener} is waiting for its certificate {name}: {one.text}", REMEDY)
    return None


def _row(path: IngressPath, reason: Reason) -> IngressRouteStatus:
    said = {"cause": reason.cause, "text": reason.text, "remedy": reason.remedy}
    return made_from(IngressRouteStatus, path, status=CAUSES[reason.cause], **said)
