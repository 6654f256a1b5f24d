"""``/v1/coordinate``: network coordinates of nodes, as written by clients.

Lictor does not measure coordinates. A node without a stored coordinate is at the origin, and ``?near=`` sorts by
zone.
"""

import asyncio
from functools import partial

import msgspec
from aiohttp import web

from node.api.http.endpoints.registrations import check_datacenter
from node.api.http.reads.outages import deadline_of, read_until
from node.api.http.reads.reading import headers_of
from node.api.http.requests.context import BODY, FILTER, OPEN_UNFILTERED, Context, Routes, requires_read
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.requests.options import path_part, read_options
from node.api.http.requests.permit import COMMAND_AUTHORIZED, require_permissions
from node.api.http.responses.agent import DIMENSIONS, Coordinate, DatacenterCoords, NodeCoord
from node.api.http.responses.respond import empty, json_response
from node.api.http.responses.wan_members import wan_coordinates
from node.api.http.writes.writing import body_as, write
from node.backend.acl.permissions import node_write
from node.backend.interface import Reads
from node.multicluster.federation import api as federation
from raftstate.model.rows.catalog import Check
from raftstate.model.rows.kv import KVEntry
from raftstate.model.values.name_case import name_key
from raftstate.model.wire import Wire
from raftstate.state import commands

routes = Routes("coordinate", read=FILTER, write=BODY)
PREFIX = "_lictor/coordinates/"


class CoordinateBody(Wire, frozen=True):
    """``PUT /v1/coordinate/update``."""

    node: str = ""
    segment: str = ""
    coord: Coordinate = Coordinate()
    datacenter: str = ""


async def _stored(ctx: Context) -> dict[str, Coordinate]:
    result = await ctx.unfiltered.query("kv.list", {"prefix": PREFIX})
    rows = result.decode(list[KVEntry])
    return {row.key.removeprefix(PREFIX): msgspec.json.decode(row.value or b"{}", type=Coordinate) for row in rows}


async def _wait_for_change(ctx: Context, request: web.Request) -> dict[str, str]:
    """Run a blocking query on both the agents and the stored coordinates; return the response headers."""
    options = read_options(request.query, request.headers, ctx.options.default_wait_s)
    mode = options.mode
    deadline = deadline_of(options)
    queries: tuple[tuple[Reads, str, dict[str, str]], ...] = (
        (ctx.backend, "health.agents", {}),
        (ctx.unfiltered, "kv.keys", {"prefix": PREFIX}),
    )
    if options.min_index:
        waits = [
            asyncio.ensure_future(
                reads.query(query, arguments, mode=mode, min_index=options.min_index, wait_s=options.wait_s)
            )
            for reads, query, arguments in queries
        ]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()
            await asyncio.gather(*waits, return_exceptions=True)  # an error recurs in the queries below
    catalog, stored = [
        await read_until(deadline, ctx, partial(reads.query, query, arguments, mode=mode))
        for reads, query, arguments in queries
    ]
    return headers_of(catalog) | {"X-Consul-Index": str(max(catalog.index, stored.index, 1))}


async def _entries(ctx: Context) -> list[NodeCoord]:
    """Return the coordinates of all nodes that run an agent or have a stored coordinate."""
    checks = await ctx.backend.query("health.agents", {}, mode="stale")
    stored = await _stored(ctx)
    agents = {row.node for row in checks.decode(list[Check])}
    return [
        {"Node": name, "Segment": "", "Coord": stored.get(name, Coordinate())}
        for name in sorted(agents | stored.keys())
        if ctx.may_read("node", name)
    ]


@routes.add("GET", "/v1/coordinate/datacenters", access=OPEN_UNFILTERED, response=list[DatacenterCoords])
async def datacenters(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The servers' coordinates by datacenter. Those of other datacenters reflect the measured round-trip times."""
    servers = await ctx.backend.query("catalog.service", {"service": "consul"}, mode="stale")
    names = {row["Node"] for row in servers.value}
    entries = [entry for entry in await _entries(ctx) if entry["Node"] in names]
    own: DatacenterCoords = {"Datacenter": ctx.datacenter, "AreaID": "wan", "Coordinates": entries}
    others = map(wan_coordinates, await federation.links(ctx.unfiltered))
    return json_response(sorted((own, *others), key=lambda item: item["Datacenter"]))


@routes.add("GET", "/v1/coordinate/nodes", response=list[NodeCoord])
async def nodes(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All nodes' coordinates."""
    headers = await _wait_for_change(ctx, request)
    return json_response(await _entries(ctx), headers=headers)


@routes.add("GET", "/v1/coordinate/node/{node:.*}", access=requires_read("node"), response=list[NodeCoord])
async def node(ctx: Context, request: web.Request) -> web.StreamResponse:
    """One node's coordinates."""
    name = path_part(request, "node", "node name")
    headers = await _wait_for_change(ctx, request)
    entries = [entry for entry in await _entries(ctx) if name_key(entry["Node"]) == name_key(name)]
    if not entries:
        raise HttpError(404, "", headers)
    return json_response(entries, headers=headers)


@routes.add("PUT", "/v1/coordinate/update", body=CoordinateBody)
async def update(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Store a node's coordinate."""
    body = await body_as(ctx, request, CoordinateBody)
    check_datacenter(ctx, body.datacenter)
    if body.segment:
        raise BadRequest("Segment must be empty: network segments are not supported")
    if len(body.coord.vec) != DIMENSIONS:
        raise BadRequest(f"Coord.Vec must have {DIMENSIONS} numbers, not {len(body.coord.vec)}")
    catalog_node = await ctx.backend.query("catalog.node", {"node": body.node})
    name = catalog_node.value["Node"]["Node"] if catalog_node.raw is not None else body.node
    require_permissions(request, node_write(name))
    if catalog_node.raw is None:
        raise BadRequest(f"node {body.node[:80]!r} does not exist")
    request[COMMAND_AUTHORIZED] = True
    await write(ctx, request, commands.KVSet(key=PREFIX + name, value=msgspec.json.encode(body.coord)))
    return empty()
