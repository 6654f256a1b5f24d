"""``GET /v1/mesh/outside/:service``: a service's ingress routes and their problems (Lictor extension)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from aiohttp import web
from msgspec.structs import replace

from node.access.permissions import Permission, intention_permission
from node.diagnosis.gates import route_gates
from node.diagnosis.instance_status import Reason
from node.diagnosis.objects import FAILING, ObjectState
from node.diagnosis.paths import objects_on, problem_at
from node.diagnosis.report import Report
from node.diagnosis.why import CAUSES, NOTHING
from node.http.context import Context
from node.http.endpoints.gateways import ingress_routes_to
from node.http.endpoints.mesh_status import report_of
from node.http.endpoints.why_calls import diagnose_calls
from node.http.permit import require_permissions
from node.http.respond import filtered_by_acls, json_response
from node.http.responses.mesh import IngressRouteStatus
from node.queries.gateways import certificate_statuses_of, entries_of
from raftstate.acl import READ
from raftstate.acl.rules import INTENTION
from raftstate.chain.certificate_status import CertificateStatus, referenced_certificates
from raftstate.chain.gateway_status import Entries
from raftstate.chain.ingress_paths import IngressPath
from raftstate.model.wire import from_fields_of


async def outside(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The ingress routes to a service by gateway, listener and route, each with any problem that blocks it."""
    service = request.match_info["service"]
    require_permissions(request, Permission("service", READ, service), intention_permission(service, READ))
    entries = await entries_of(ctx.unfiltered)
    all_paths = await ingress_routes_to(ctx, service, entries)
    paths = [_without_hidden_auth(ctx, path) for path in all_paths if ctx.may_read("service", path.gateway)]
    pairs = list(
        dict.fromkeys(
            (item.gateway, callee) for item in paths for callee in (item.service, item.auth_service) if callee
        )
    )
    if paths:
        await ctx.mesh.refresh()
    report = await report_of(ctx) if paths else Report()
    diagnoses = await asyncio.gather(
        *(
            diagnose_calls(ctx, (gateway, ""), (callee, ""), None, include_jwt=False, problems=report.problems)
            for gateway, callee in pairs
        )
    )
    reasons = dict(zip(pairs, (reason for _, reason in diagnoses), strict=True))
    not_issued = {
        status.name: status
        for status in await certificate_statuses_of(ctx.unfiltered, entries)
        if not status.is_served
    }
    by_listener = {(path.gateway, path.listener): path for path in paths}
    certificates = {key: _certificate_problem(path, entries, not_issued) for key, path in by_listener.items()}
    states = {item.id: item for item in report.objects}
    service_gates = {pair: facts.gates for pair, (facts, _) in zip(pairs, diagnoses, strict=True)}
    gates: dict[tuple[str, str, str, str], tuple[str, ...]] = {}
    rows = []
    for path in paths:
        reason = certificates[path.gateway, path.listener] or _service_problem(path, reasons)
        if reason.cause == NOTHING:
            reason = (
                _listener_problem(path, states)
                or problem_at(report.problems, path.gateway, objects_on(path))
                or reason
            )
        key = (path.gateway, path.listener, path.route, path.service)
        if key not in gates:
            gates[key] = (*route_gates(entries, *key), *service_gates[path.gateway, path.service])
        rows.append(_row(path, reason, gates[key]))
    return json_response(rows, headers=filtered_by_acls(len(paths) < len(all_paths)))


def _without_hidden_auth(ctx: Context, path: IngressPath) -> IngressPath:
    """Omit the authentication service unless the token may read it and its intentions."""
    if not path.auth_service or all(ctx.may_read(kind, path.auth_service) for kind in ("service", INTENTION)):
        return path
    return replace(path, auth_service="")


def _service_problem(path: IngressPath, reasons: Mapping[tuple[str, str], Reason]) -> Reason:
    """Return the problem with a path's service. If that is reachable, check its authentication service."""
    backend, auth = reasons[path.gateway, path.service], reasons.get((path.gateway, path.auth_service))
    if auth is None or auth.cause == NOTHING or backend.cause not in (NOTHING, "errors"):
        return backend
    return replace(auth, text=f"the authentication service {path.auth_service} is failing: {auth.text}")


def _listener_problem(path: IngressPath, states: Mapping[str, ObjectState]) -> Reason | None:
    """Return what is wrong with a path's listener, or with the certificate for its route."""
    listener, route = map(states.get, objects_on(path))
    for item, causes in ((listener, ("port", "certificate")), (route, ("certificate",))):
        if item is not None and item.state == FAILING and item.cause in causes:
            return Reason(item.cause, item.text, item.remedy)
    return None


def _certificate_problem(
    path: IngressPath, entries: Entries, not_issued: Mapping[str, CertificateStatus]
) -> Reason | None:
    """Return the problem with a listener's certificates, if any.

    ``not_issued`` has the status of each ACME certificate that is not being served, by name.
    """
    listener = f"listener {path.listener} of the gateway {path.gateway}"
    if path.missing_certificates:
        text = f"{listener} refers to certificates that do not exist: {', '.join(path.missing_certificates)}"
        return Reason("certificate", text, "write their configuration entries; see docs/tasks/ingress.md")
    for name in referenced_certificates(entries, path.gateway, path.listener):
        if (item := not_issued.get(name)) is not None:
            return Reason(
                "certificate", f"{listener} is waiting for its certificate {name}: {item.text}", item.remedy
            )
    return None


def _row(path: IngressPath, reason: Reason, gates: tuple[str, ...]) -> IngressRouteStatus:
    fields = {"cause": reason.cause, "text": reason.text, "remedy": reason.remedy}
    return from_fields_of(IngressRouteStatus, path, status=CAUSES[reason.cause], gates=gates, **fields)
