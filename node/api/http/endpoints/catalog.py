"""``/v1/catalog``: the cluster-wide registry of nodes and services."""

from typing import Any

from aiohttp import web

from node.api.http.endpoints.central_config import central_config, merged_tables
from node.api.http.endpoints.registrations import Deregistration, Registration, check_datacenter, registration
from node.api.http.reads.instances import CatalogInstances
from node.api.http.reads.reading import (
    filter_of,
    filtered,
    has_meta,
    near_location,
    nearest,
    query_response,
    read,
    rows_response,
)
from node.api.http.requests.context import COMMAND, FILTER, OPEN, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.requests.options import instance_params, read_options, subject_params
from node.api.http.responses.catalog import CatalogServiceRow, NodeRow, NodeServiceList, NodeServices, ServiceRow
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.api.http.responses.shapes import catalog_service_shape, node_shape, service_shape
from node.api.http.writes.writing import body_as, write
from node.backend.new_defaults import has_default
from node.backend.selection.locality import Location, location_of, location_of_node
from node.multicluster.federation import api as federation
from raftstate.model.rows.catalog import CatalogNode, CatalogService, Node, to_catalog_service
from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE
from raftstate.state import commands

routes = Routes("catalog", read=FILTER, write=COMMAND)


@routes.add("GET", "/v1/catalog/datacenters", access=OPEN, response=list[str])
async def datacenters(ctx: Context, request: web.Request) -> web.StreamResponse:
    """This datacenter, then the federated ones by round-trip time, then those known to the Consul fallback."""
    headers = {"X-Cache": "MISS", "Age": "0"} if "cached" in request.query else None
    names = await federation.datacenters(ctx.unfiltered, ctx.datacenter)
    if (fallback := ctx.fallback_for(request)) is not None:
        federated = set(map(str.lower, names))
        names += [name for name in await fallback.datacenters() if name.lower() not in federated]
    return json_response(names, headers=headers)


@routes.add("GET", "/v1/catalog/nodes", response=list[NodeRow])
async def nodes(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All nodes by name."""
    result = await read(ctx, request, "catalog.nodes")
    order = nearest(await near_location(ctx, result.options), location_of_node)

    def keep(row: Node) -> bool:
        return has_meta(row.meta, result.options)

    return await rows_response(ctx, request, result, Node, node_shape, NodeRow, keep=keep, order=order)


@routes.add("GET", "/v1/catalog/services", response=dict[str, list[str]])
async def services(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The names and tags of the instances that the token may read, and that match ``?filter=``."""
    options = read_options(request.query, request.headers)
    matches = await filter_of(options, CatalogServiceRow)
    params = {"node_meta": dict(options.node_meta)} if options.node_meta and matches is None else {}
    result = await read(ctx, request, "catalog.services", params, rows=False)
    names = result.raw
    hides_nodes = ctx.reader is not None and not ctx.reader.can_read_all("node") and not request.query.get("peer")
    if matches is None and not hides_nodes:
        return query_response(result, names)
    tags_by_service: dict[str, set[str]] = {}
    instances = CatalogInstances(ctx, names)
    async for row in instances:
        if not has_meta(row.node.meta, options):
            continue
        if matches is None or await matches(catalog_service_shape(to_catalog_service(row.node, row.service))):
            tags_by_service.setdefault(row.service.service, set()).update(row.service.tags)
    result.headers |= filtered_by_acls(instances.filtered)
    return query_response(result, {name: sorted(tags) for name, tags in sorted(tags_by_service.items())})


async def _instances(ctx: Context, request: web.Request, query: str, params: dict[str, Any]) -> web.StreamResponse:
    result = await read(ctx, request, query, params, depends_on=merged_tables(request))
    origin = await near_location(ctx, result.options)
    central = await central_config(ctx, request)

    return await rows_response(
        ctx,
        request,
        result,
        CatalogService,
        catalog_service_shape,
        CatalogServiceRow,
        keep=lambda row: has_meta(row.node_meta, result.options),
        order=nearest(origin, _location),
        transform=central,
    )


def _location(row: CatalogService) -> Location:
    return location_of(row.node, row.node_meta, row.service_locality)


@routes.add("GET", "/v1/catalog/service/{service:.*}", response=list[CatalogServiceRow])
async def service(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The instances of a service."""
    return await _instances(ctx, request, "catalog.service", instance_params(request))


@routes.add("GET", "/v1/catalog/connect/{service:.*}", response=list[CatalogServiceRow])
async def connect(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The proxies and Connect-native instances that serve a service."""
    return await _instances(ctx, request, "catalog.connect", subject_params(request, "service"))


@routes.add("GET", "/v1/catalog/node/{node:.*}", response=NodeServices | None)
async def node(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A node and its services by ID; null if the node is unknown."""
    result = await read(ctx, request, "catalog.node", subject_params(request, "node"), rows=False)
    catalog_node = result.optional(CatalogNode)
    if catalog_node is None:
        return query_response(result, None)
    rows = await filtered([service_shape(row) for row in catalog_node.services.values()], result.options, ServiceRow)
    return query_response(result, {"Node": node_shape(catalog_node.node), "Services": {row.id: row for row in rows}})


@routes.add("GET", "/v1/catalog/node-services/{node:.*}", response=NodeServiceList)
async def node_services(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A node and the list of its services."""
    params = subject_params(request, "node")
    result = await read(ctx, request, "catalog.node", params, rows=False, depends_on=merged_tables(request))
    catalog_node = result.optional(CatalogNode)
    if catalog_node is None:
        return query_response(result, {"Node": None, "Services": None})
    central = await central_config(ctx, request)
    instances = [row if central is None else central(row) for row in catalog_node.services.values()]
    rows = await filtered([service_shape(row) for row in instances], result.options, ServiceRow)
    return query_response(result, {"Node": node_shape(catalog_node.node), "Services": rows})


@routes.add("PUT", "/v1/catalog/register", body=Registration, response=bool)
async def register(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Register a node, a service and checks directly in the catalog, bypassing the agent."""
    command = registration(ctx, await body_as(ctx, request, Registration))
    return json_response(await write(ctx, request, command))


@routes.add("PUT", "/v1/catalog/deregister", body=Deregistration, response=bool)
async def deregister(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Deregister a node, or one of its services or checks."""
    body = await body_as(ctx, request, Deregistration)
    if not body.node:
        raise BadRequest("Must provide node")
    check_datacenter(ctx, body.datacenter)
    if not await write(ctx, request, _deregister_command(body, body.node)):
        # Where writes ignore case, a node that the token may not read causes a denial, and is not skipped.
        reads = ctx.unfiltered if await has_default(ctx.unfiltered, NAMES_IGNORE_CASE) else ctx.backend
        stored = await reads.query("catalog.node", {"node": body.node})
        name = stored.decode(CatalogNode).node.node if stored.raw is not None else body.node
        if name != body.node:  # registered with different case
            await write(ctx, request, _deregister_command(body, name), step="stored-name")
    return json_response(True)


def _deregister_command(body: Deregistration, node: str) -> commands.Command:
    if body.service_id:
        return commands.DeregisterService(node=node, service_id=body.service_id)
    if body.check_id:
        return commands.DeregisterCheck(node=node, check_id=body.check_id)
    return commands.DeregisterNode(node=node)
