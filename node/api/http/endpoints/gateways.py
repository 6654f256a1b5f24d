"""Gateway information: the ``Status`` of gateway entries, a gateway's services, and a service's gateways."""

from typing import Any, NotRequired, TypedDict

from aiohttp import web

from node.api.http.endpoints.central_config import merged_tables
from node.api.http.endpoints.health import instances_response
from node.api.http.reads.reading import query_response, read
from node.api.http.requests.context import FILTER, Context, Routes, requires_read
from node.api.http.responses.catalog import HealthRow
from node.backend.selection.gateways import certificate_statuses_of, entries_of
from node.errors import NodeError
from raftstate.entries.certificate_status import status_field
from raftstate.entries.gateway_status import KINDS_WITH_STATUS, status
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.entries.kinds.api_gateway import API_GATEWAY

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
    """This and the next four fields apply to external services, and appear only if set."""
    CertFile: NotRequired[str]
    KeyFile: NotRequired[str]
    SNI: NotRequired[str]
    DisableAutoHostRewrite: NotRequired[bool]
    FromWildcard: NotRequired[bool]


def status_tables(kind: str) -> tuple[str, ...]:
    """Return the tables that `with_status` reads for a kind, for a query's ``depends_on``."""
    if kind == ACME_CERTIFICATE.name:
        return "entries", "certificates"
    return ("entries",) if kind in KINDS_WITH_STATUS else ()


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
    result = await read(ctx, request, "gateway.backends", {"gateway": name}, rows=False)
    return query_response(result, list(result.raw) or None)  # as in Consul


@routes.add("GET", "/v1/health/ingress/{service:.*}", response=list[HealthRow])
async def ingress(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The gateways that route to a service, with their health."""
    params = {"service": request.match_info["service"]}
    if request.query.get("peer"):  # peers export no gateways
        return query_response(await read(ctx, request, "health.connect", params), [])
    result = await read(ctx, request, "health.ingress", params, depends_on=merged_tables(request))
    return await instances_response(ctx, request, result)
