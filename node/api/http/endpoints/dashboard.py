"""The data behind the web UI's gateway pages, charts and labels (Lictor extension)."""

import contextlib

import msgspec
from aiohttp import web

from node.api.http.endpoints.mesh_status import collector_of
from node.api.http.requests.context import Context
from node.api.http.requests.errors import HttpError
from node.api.http.requests.options import path_part
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import GetBreakdown, GetHistory
from node.backend.selection.gateways import certificate_statuses_of, entries_of
from node.errors import NoLeader, Refused
from node.observability.diagnosis.collector import RESTRICTED
from node.observability.diagnosis.collector.mesh import collect_mesh
from node.observability.diagnosis.gateway_view import GatewayViews
from node.observability.diagnosis.objects import object_states
from node.observability.diagnosis.sliced import diagnose
from node.observability.traffic.breakdown import ServiceBreakdown
from node.observability.traffic.history import ServiceHistory
from raftstate.entries.destination import stored_destination
from raftstate.entries.gateway_status import Entries
from raftstate.entries.kinds.service_defaults import SERVICE_DEFAULTS
from raftstate.model.proxy.breakdown import node_in
from raftstate.model.proxy.external import GatewayLink
from raftstate.model.rows.catalog import ALL_GATEWAYS, KIND_TERMINATING_GATEWAY, SIDECAR_SUFFIX
from raftstate.model.values.clusters import split_qualified_name

EXTERNAL = "external"


async def history(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Call rate, errors and latency of a service or an ingress gateway over the last hour."""
    rpc = GetHistory(path_part(request, "service", "service name"))
    try:
        return json_response(await call_operator(ctx.unfiltered, rpc))
    except Refused:  # by another datacenter
        return json_response(ServiceHistory(), headers=filtered_by_acls(True))


async def breakdown(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The recent calls to a service by subset, instance and route, and the callers that are not counted."""
    rpc = GetBreakdown(path_part(request, "service", "service name"))
    if not _may_read_service(ctx, rpc.service):
        raise HttpError(403, "Permission denied: the token lacks service:read")
    whole = msgspec.convert(await call_operator(ctx.unfiltered, rpc), ServiceBreakdown)
    visible = msgspec.structs.replace(
        whole,
        instances=tuple(row for row in whole.instances if ctx.may_read("node", node_in(row.name))),
        uncounted=tuple(row for row in whole.uncounted if _may_read_service(ctx, row.service)),
        silent=tuple(node for node in whole.silent if ctx.may_read("node", node)),
    )
    return json_response(visible, headers=filtered_by_acls(visible != whole))


def _may_read_service(ctx: Context, name: str) -> bool:
    """``web@dc2`` also needs the permission for ``web``."""
    return ctx.may_read("service", name) and ctx.may_read("service", split_qualified_name(name)[0])


async def gateways(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All gateways, with the state and traffic of their listeners, routes and certificates."""
    return await _gateway_response(ctx, "")


async def gateway(ctx: Context, request: web.Request) -> web.StreamResponse:
    """One gateway, with the state and traffic of its listeners, routes and certificates."""
    return await _gateway_response(ctx, path_part(request, "gateway", "gateway name"))


async def service_kinds(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Map each gateway's name to its kind, and each external service's name to ``external``.

    If some nodes are hidden, it also has the other readable services, with an empty kind. The catalog may omit them.
    """
    entries = await entries_of(ctx.backend, mode="stale", services=())
    kinds = await _gateway_kinds(ctx, entries)
    external = [
        name for (kind, name), entry in entries.items() if kind == SERVICE_DEFAULTS.name and stored_destination(entry)
    ]
    for name, kind in kinds.items():
        external += await _external_services(ctx, kind, name)
    body = dict.fromkeys(await _readable_services(ctx), "") | dict.fromkeys(sorted(external), EXTERNAL) | kinds
    return json_response(body, headers=filtered_by_acls(ctx.reader is not None and not ctx.sees_whole_catalog))


async def _readable_services(ctx: Context) -> list[str]:
    """Return the services that the token may read, unless it sees all their instances anyway."""
    if ctx.reader is None or ctx.reader.can_read_all("node"):
        return []
    registered = (await ctx.unfiltered.query("catalog.services", {}, mode="stale")).raw
    return sorted(name for name in registered if ctx.may_read("service", name) and not name.endswith(SIDECAR_SUFFIX))


async def _gateway_response(ctx: Context, only: str) -> web.StreamResponse:
    """Respond with the gateway named ``only``, or with the list of all gateways if it is empty."""
    entries = await entries_of(ctx.backend, mode="stale")
    kinds = {name: kind for name, kind in (await _gateway_kinds(ctx, entries)).items() if only in ("", name)}
    if only and not kinds:
        raise HttpError(404, f"there is no gateway named {only[:80]!r}: it has no entry and is not registered")
    views = await _views(ctx, entries, only) if kinds else GatewayViews(entries)
    gateway_views = [
        views.view(kind, name, await _external_services(ctx, kind, name)) for name, kind in kinds.items()
    ]
    return json_response(
        gateway_views[0] if only else gateway_views, headers=filtered_by_acls(not collector_of(ctx).sees_everything)
    )


async def _gateway_kinds(ctx: Context, entries: Entries) -> dict[str, str]:
    """Return the kind of each gateway that has an entry or is registered, sorted by name."""
    proxies = (await collector_of(ctx).traffic()).proxies
    registered = {proxy.service: proxy.kind for proxy in proxies if proxy.kind in ALL_GATEWAYS}
    return dict(sorted((registered | {name: kind for kind, name in entries if kind in ALL_GATEWAYS}).items()))


async def _external_services(ctx: Context, kind: str, gateway: str) -> list[str]:
    if kind != KIND_TERMINATING_GATEWAY:
        return []
    links = await ctx.unfiltered.query("gateway.services", {"gateway": gateway}, mode="stale")
    return [link.service for link in links.decode(list[GatewayLink]) if ctx.may_read("service", link.service)]


async def _views(ctx: Context, entries: Entries, gateway: str) -> GatewayViews:
    """Collect the states and the traffic of one gateway, or of all."""
    services = sorted((await ctx.backend.query("catalog.services", {}, mode="stale")).raw)
    collector = collector_of(ctx)
    traffic = await collector.route_traffic(gateway)
    if ctx.backend.contact().known_leader:
        with contextlib.suppress(NoLeader):
            evidence, _ = await collect_mesh(collector)
            objects = list(object_states(await diagnose(evidence)).values())
            acme = await certificate_statuses_of(ctx.unfiltered, entries)
            return GatewayViews(
                entries, services, objects, "" if collector.sees_everything else RESTRICTED, acme, traffic
            )
    return GatewayViews(entries, services, unverified="there is no leader", traffic=traffic)
