"""``/v1/internal``: the endpoints that Consul's web UI uses for service summaries and topology."""

from collections.abc import Container, Iterable
from functools import partial
from typing import Any, TypedDict

from aiohttp import web

from node.api.http.reads.instances import CatalogInstances
from node.api.http.reads.lists import list_response
from node.api.http.reads.reading import query_response, read
from node.api.http.requests.context import FILTER, Context, Routes, requires_read
from node.api.http.requests.options import path_part
from node.api.http.responses.catalog import HealthRow
from node.api.http.responses.respond import filtered_by_acls
from node.api.http.responses.shapes import health_shape
from node.backend.fairness.scheduler import batches, pause
from node.backend.interface import QueryResult
from proxy.authz import compile_policy
from raftstate.model.proxy.transparent import TRANSPARENT
from raftstate.model.rows.catalog import CRITICAL, KIND_CONNECT_PROXY, PASSING, WARNING, InstanceHealth
from raftstate.model.rows.intention import ANY_PORT, DENY, WILDCARD, Intention
from raftstate.model.rows.kv import KVEntry
from raftstate.model.values.identity import Identity


class ServiceSummary(TypedDict):
    """A service and the health of its instances."""

    Kind: str
    Name: str
    Datacenter: str
    Tags: list[str]
    Nodes: list[str]
    InstanceCount: int
    ChecksPassing: int
    ChecksWarning: int
    ChecksCritical: int
    ConnectedWithProxy: bool
    Unreachable: int
    """Healthy instances whose sidecar is critical, so that the mesh cannot reach them."""
    InMaintenance: int
    """Those of ``ChecksCritical`` that are in maintenance mode."""


class NeighbourIntention(TypedDict):
    """The intentions' decision for a pair of services."""

    DefaultAllow: bool
    Allowed: bool
    HasPermissions: bool
    ExternalSource: str
    HasExact: bool


class Neighbour(ServiceSummary):
    """An upstream or downstream service in a topology."""

    Source: str
    Intention: NeighbourIntention


class Topology(TypedDict):
    """A service's downstreams and upstreams."""

    Protocol: str
    TransparentProxy: bool
    Upstreams: list[Neighbour]
    Downstreams: list[Neighbour]
    FilteredByACLs: bool
    Instances: list[HealthRow]


routes = Routes("internal", read=FILTER)
SERVICES_MAX = 1000
"""Maximum number of services considered for a topology. A larger catalog is truncated."""


def _unreachable(rows: Iterable[InstanceHealth]) -> set[tuple[str, str]]:
    """Return node and id of the instances whose sidecar is critical."""
    return {
        (row.node.node, row.service.proxy.destination_service_id)
        for row in rows
        if row.service.kind == KIND_CONNECT_PROXY and row.service.proxy is not None and row.status() == CRITICAL
    }


def _summary(name: str, rows: list[InstanceHealth], unreachable: Container[tuple[str, str]] = ()) -> ServiceSummary:
    statuses = [row.status() for row in rows]
    return {
        "Kind": rows[0].service.kind if rows else "",
        "Name": name,
        "Datacenter": rows[0].node.datacenter if rows else "",
        "Tags": sorted({tag for row in rows for tag in row.service.tags}),
        "Nodes": sorted({row.node.node for row in rows}),
        "InstanceCount": len(rows),
        "ChecksPassing": statuses.count(PASSING),
        "ChecksWarning": statuses.count(WARNING),
        "ChecksCritical": statuses.count(CRITICAL),
        "ConnectedWithProxy": False,
        "Unreachable": sum(
            row.status() != CRITICAL and (row.node.node, row.service.id) in unreachable for row in rows
        ),
        "InMaintenance": sum(row.in_maintenance() for row in rows),
    }


async def _summaries(ctx: Context, names: Iterable[str]) -> tuple[dict[str, list[InstanceHealth]], bool]:
    """Return the instances by service (including services with none), and whether ACLs filtered any out."""
    by_service: dict[str, list[InstanceHealth]] = {name: [] for name in names}
    instances = CatalogInstances(ctx, by_service)
    async for row in instances:
        by_service[row.service.service].append(row)
    return by_service, instances.filtered


@routes.add("GET", "/v1/internal/ui/services", response=list[ServiceSummary])
async def services(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All services, with the health of their instances."""
    result = await read(ctx, request, "catalog.services", {}, rows=False, depends_on=["health"])
    by_service, hidden = await _summaries(ctx, result.raw)
    result.headers |= filtered_by_acls(hidden)
    unreachable = _unreachable(row for rows in by_service.values() for row in rows)
    summaries = []
    for name, rows in by_service.items():
        if rows:  # otherwise the token may read none of its nodes
            summaries.append(_summary(name, rows, unreachable))
        await pause()
    return await list_response(summaries, list, result.headers)


@routes.add("GET", "/v1/internal/ui/locks", response=list[KVEntry])
async def locks(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The keys that sessions have locked, without their values."""
    result = await read(ctx, request, "kv.locked", rows=False)
    return await list_response(result.raw, list, result.headers)


@routes.add(
    "GET", "/v1/internal/ui/service-topology/{service:.*}", access=requires_read("service"), response=Topology
)
async def topology(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A service's downstreams and upstreams, derived from proxy registrations and intentions."""
    name = path_part(request, "service", "service name")
    result = await read(ctx, request, "health.connect", {"service": name}, depends_on=["health", "intentions"])
    proxies = result.decode(list[InstanceHealth])
    intentions = await _intentions_with(ctx, name)
    policy = compile_policy(intentions, ctx.default_allow, port=ANY_PORT)
    services = await _possible_neighbours(ctx, intentions)
    names = list(services.raw)[:SERVICES_MAX]
    upstream_names = {
        upstream.destination_name
        for row in proxies
        if row.service.proxy is not None
        for upstream in row.service.proxy.upstreams
        if upstream.destination_name
    }
    upstreams = []
    downstreams = []
    by_service, hidden = await _summaries(
        ctx, sorted({*names, *filter(partial(ctx.may_read, "service"), upstream_names)})
    )
    hidden = hidden or services.filtered
    for other, rows in by_service.items():
        await pause()
        if not rows and other not in upstream_names:
            continue  # the token may read none of its nodes
        if other == name or (rows and rows[0].service.kind == KIND_CONNECT_PROXY):
            continue
        outbound = policy.decide(Identity(service=name), other, "")
        inbound = policy.decide(Identity(service=other), name, "")
        if other in upstream_names or (outbound.allowed and outbound.intention is not None):
            source = "proxy-registration" if other in upstream_names else "specific-intention"
            upstreams.append(_neighbour(other, rows, outbound, source))
        if inbound.allowed and inbound.intention is not None:
            downstreams.append(_neighbour(other, rows, inbound, "specific-intention"))
    body = {
        "Protocol": "tcp",
        "TransparentProxy": bool(proxies)
        and all(row.service.proxy and row.service.proxy.mode == TRANSPARENT for row in proxies),
        "Upstreams": upstreams,
        "Downstreams": downstreams,
        # Based only on the token's permissions, because the body must not reveal whether hidden data exists.
        "FilteredByACLs": ctx.reader is not None and not ctx.reader.can_read_all("service", "node"),
        "Instances": [health_shape(row) async for batch in batches(proxies) for row in batch],
    }
    result.headers |= filtered_by_acls(hidden)
    return query_response(result, body)


async def _intentions_with(ctx: Context, name: str) -> list[Intention]:
    """Return the intentions that may apply to the calls from or to a service."""
    by_id: dict[str, Intention] = {}
    for side in ("source", "destination"):
        result = await ctx.backend.query("intentions.match", {"by": side, "name": name}, mode="stale")
        by_id |= {row.id: row for row in result.decode(list[Intention])}
    return list(by_id.values())


async def _possible_neighbours(ctx: Context, intentions: list[Intention]) -> QueryResult:
    """Return at least the services that these intentions may allow calls from or to."""
    names = {end for row in intentions if row.action != DENY for end in (row.source_name, row.destination_name)}
    # Whether a restricted token's response is filtered must not depend on who the neighbors are.
    if WILDCARD in names or not ctx.sees_whole_catalog:
        return await ctx.backend.query("catalog.services", {}, mode="stale")
    return await ctx.backend.query("catalog.spellings", {"names": sorted(names)}, mode="stale")


def _neighbour(name: str, rows: list[InstanceHealth], decision: Any, source: str) -> Neighbour:
    return {
        **_summary(name, rows),
        "Source": source,
        "Intention": {
            "DefaultAllow": False,
            "Allowed": decision.allowed,
            "HasPermissions": bool(decision.permissions),
            "ExternalSource": "",
            "HasExact": decision.intention is not None,
        },
    }
