"""Gateway information: the ``Status`` of gateway entries, a gateway's services, and a service's gateways."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

import msgspec
from aiohttp import web

from node.api.http.endpoints.central_config import central_config
from node.api.http.reads.reading import query_response, read, rows_response
from node.api.http.requests.context import FILTER, Context, Routes, requires_read
from node.api.http.responses.catalog import HealthRow
from node.api.http.responses.shapes import health_shape
from node.backend.selection.gateways import certificate_statuses_of, entries_of, gateways_to, wildcard_destinations
from node.errors import NodeError
from raftstate.entries.certificate_status import status_field
from raftstate.entries.gateway_status import KINDS_WITH_STATUS, services_behind, status
from raftstate.entries.ingress import INGRESS
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.kinds.terminating_gateway import TERMINATING_GATEWAY
from raftstate.model.proxy.external import GatewayLink
from raftstate.model.rows.catalog import InstanceHealth

routes = Routes("gateways", read=FILTER)


class ServiceRef(TypedDict):
    """A service by its name."""

    Name: str


class GatewayService(TypedDict):
    """A service that a gateway routes to."""

    Gateway: ServiceRef
    Service: ServiceRef
    GatewayKind: str
    Port: NotRequired[int]
    """Port, Protocol and Hosts apply to ingress."""
    Protocol: NotRequired[str]
    Hosts: NotRequired[list[str]]
    CAFile: NotRequired[str]
    """This and the remaining fields apply to external services, and appear only if set."""
    CertFile: NotRequired[str]
    KeyFile: NotRequired[str]
    SNI: NotRequired[str]
    DisableAutoHostRewrite: NotRequired[bool]
    FromWildcard: NotRequired[bool]


async def with_status(ctx: Context, entries: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the entries, adding ``Status`` (bindings and errors) to those of gateways and routes.

    The status does not depend on what else the caller may read.
    """
    if not any(entry["Kind"] in (*KINDS_WITH_STATUS, ACME_CERTIFICATE.name) for entry in entries):
        return entries
    all_entries = await entries_of(ctx.unfiltered)
    if any(entry["Kind"] == ACME_CERTIFICATE.name for entry in entries):
        issued = {
            item.name: status_field(item) for item in await certificate_statuses_of(ctx.unfiltered, all_entries)
        }
        entries = [
            {**entry, "Status": issued[entry["Name"]]}
            if entry["Kind"] == ACME_CERTIFICATE.name and entry["Name"] in issued
            else entry
            for entry in entries
        ]
    has_gateway = any(entry["Kind"] == API_GATEWAY.name for entry in entries)
    problems = await _problems(ctx) if has_gateway else {}
    return [
        {**entry, "Status": status(entry["Kind"], entry["Name"], all_entries, problems.get(entry["Name"], ()))}
        if entry["Kind"] in KINDS_WITH_STATUS and (entry["Kind"], entry["Name"]) in all_entries
        else entry
        for entry in entries
    ]


async def _problems(ctx: Context) -> dict[str, list[str]]:
    """Return the problems of running sidecars and gateways, by service."""
    problems: dict[str, list[str]] = {}
    try:
        sidecars = (await ctx.mesh.read())[1]["Sidecars"]
    except NodeError:
        return {}  # the entries can still be returned
    for row in sidecars:
        if row["Trouble"]:
            problems.setdefault(row["Service"], []).append(f"{row['Instance']} on {row['Node']}: {row['Trouble']}")
    return problems


@routes.add(
    "GET",
    "/v1/catalog/gateway-services/{gateway:.*}",
    access=requires_read("service", "gateway"),
    response=list[GatewayService] | None,
)
async def gateway_services(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The services that a gateway routes to."""
    name = request.match_info["gateway"]
    result = await read(ctx, request, "config.list", {"kind": ""}, rows=False)
    entries = await entries_of(ctx.unfiltered)
    if (TERMINATING_GATEWAY.name, name) in entries:
        return query_response(result, await _external_services(ctx, name) or None)
    routed_to = await wildcard_destinations(ctx.unfiltered, ctx.datacenter, name, entries)
    kind = API_GATEWAY.name if (API_GATEWAY.name, name) in entries else INGRESS
    rows = [
        {
            "Gateway": {"Name": name},
            "Service": {"Name": service},
            "GatewayKind": kind,
            "Port": listener.port,
            "Protocol": listener.protocol,
        }
        | ({"Hosts": named} if (named := [host for host in hosts if kind == INGRESS or host != "*"]) else {})
        for service, listener, hosts in services_behind(name, entries, routed_to)
        if ctx.may_read("service", service)
    ]
    return query_response(result, rows or None)  # as in Consul


async def _external_services(ctx: Context, gateway: str) -> list[dict[str, Any]]:
    links = (await ctx.unfiltered.query("gateway.services", {"gateway": gateway})).decode(list[GatewayLink])
    common = {"Gateway": {"Name": gateway}, "GatewayKind": TERMINATING_GATEWAY.name}
    return [
        {**common, **msgspec.to_builtins(link), "Service": {"Name": link.service}}
        for link in links
        if ctx.may_read("service", link.service)
    ]


@routes.add("GET", "/v1/health/ingress/{service:.*}", response=list[HealthRow])
async def ingress(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The gateways that route to a service, with their health."""
    service = request.match_info["service"]
    is_visible = ctx.may_read("service", service) and not request.query.get("peer")  # peers export no gateways
    entries = await entries_of(ctx.unfiltered) if is_visible else {}
    result = await read(ctx, request, "health.connect", {"service": service})
    gateway_names = await gateways_to(ctx.unfiltered, ctx.datacenter, service, entries)
    results = [await ctx.backend.query("health.service", {"service": name}) for name in gateway_names]
    result.raw = [row for item in results for row in item.decode(list[InstanceHealth])]
    result.query = None  # its result omits the gateways
    central = await central_config(ctx, request)
    return await rows_response(ctx, request, result, InstanceHealth, health_shape, HealthRow, transform=central)
