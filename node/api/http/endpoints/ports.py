"""``GET /v1/mesh/ports``: whether other hosts can reach this host's sidecars (Lictor extension)."""

import msgspec
from aiohttp import web

from node.api.http.requests.context import AGENT_READ, Context, Routes
from node.api.http.responses.mesh import PortProbe
from node.api.http.responses.respond import json_response
from node.backend.fairness.subtasks import gather
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import AgentProbeReply, AgentProbeRequest, Probe
from node.errors import NodeError
from raftstate.model.proxy.sidecar import PROBE_TARGETS_MAX
from raftstate.model.rows.catalog import GATEWAYS, KIND_CONNECT_PROXY, PASSING, Check, Node
from raftstate.model.wire import to_msgpack

routes = Routes("ports", read=AGENT_READ)
NODES_MAX = 3
"""Maximum number of other hosts to test from."""


@routes.add("GET", "/v1/mesh/ports", response=list[PortProbe])
async def ports(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Test connections from other hosts to this host's sidecars. No data is sent."""
    local = ctx.agent.renamer.old_name or ctx.agent.options.node
    rows = [item.row for item in ctx.agent.local.services.values()]
    ingress_gateways = {row.id for row in rows if row.kind in GATEWAYS}  # they accept no calls from the mesh
    proxies = [row.proxy for row in rows if row.kind == KIND_CONNECT_PROXY]
    callees = [
        (proxy.destination_service_name, local, proxy.destination_service_id)
        for proxy in proxies
        if proxy is not None and proxy.destination_service_id not in ingress_gateways
    ][:PROBE_TARGETS_MAX]
    nodes = await _other_nodes(ctx, local) if callees else []
    replies = await gather(*(_probe_from(ctx, node, callees) for node in nodes))
    probes = [
        PortProbe(
            From=node, Service=service, Instance=instance, Address=item.address, Cause=item.cause, Text=item.text
        )
        for node, reply in zip(nodes, replies, strict=True)
        for (service, _, instance), item in zip(callees, reply.results, strict=False)
    ]
    return json_response(probes)


async def _other_nodes(ctx: Context, local: str) -> list[str]:
    """Return nodes of other hosts whose agents are alive."""
    checks = (await ctx.backend.query("health.agents", {}, mode="stale")).decode(list[Check])
    alive = {row.node for row in checks if row.status == PASSING}
    nodes = (await ctx.backend.query("catalog.nodes", {}, mode="stale")).decode(list[Node])
    return sorted(node.node for node in nodes if node.node in alive and node.node != local)[:NODES_MAX]


async def _probe_from(ctx: Context, node: str, callees: list[tuple[str, str, str]]) -> AgentProbeReply:
    request = AgentProbeRequest(node, "", "", tuple(callees))
    try:
        return msgspec.convert(await call_operator(ctx.backend, Probe(to_msgpack(request))), AgentProbeReply)
    except NodeError:
        return AgentProbeReply()  # the server has just gone down
