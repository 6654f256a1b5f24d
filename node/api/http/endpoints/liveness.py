"""``GET /v1/mesh/nodes``: which nodes are alive, and who leads (Lictor extension)."""

import time
from typing import NotRequired, TypedDict

from aiohttp import web

from node.api.http.requests.context import FILTER, Context, Routes
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import LeaderAddress
from node.observability.liveness.roster import Roster, judge
from node.observability.liveness.verdict import Verdict
from node.observability.traffic.merge import time_text
from raftstate.model.rows.catalog import Node

routes = Routes("mesh", read=FILTER)


class NodeLiveness(TypedDict):
    """A node with an agent. ``State`` is ``alive``, ``failed`` or ``unknown``."""

    Node: str
    State: str
    Server: bool
    Leader: bool


class MeshNodes(TypedDict):
    """``/v1/mesh/nodes``. ``Outage`` says why this agent has no leader, and is empty if it has one."""

    Nodes: list[NodeLiveness]
    Outage: str
    LastContact: NotRequired[str]
    """In an outage: when this agent last heard of a leader, if it has since its start."""


async def judged_members(ctx: Context) -> tuple[Roster, Verdict]:
    """Return the members that the token may read, and their states."""
    if ctx.is_remote:
        return await judge(ctx.backend, ctx.unfiltered, "", None)
    own = ctx.agent.node_row()
    roster, verdict = await judge(ctx.backend, ctx.unfiltered, own.node, ctx.agent.mesh_reports.probe_servers)
    # An agent that reaches no server has no catalog.
    probed = {item.node: Node(node=item.node, address="", datacenter=own.datacenter) for item in verdict.probes}
    nodes = (roster.nodes or probed) | {own.node: own}
    roster.nodes = {name: nodes[name] for name in sorted(nodes) if ctx.may_read("node", name)}
    return roster, verdict


async def outage_of(ctx: Context) -> str:
    """Return `Verdict.outage`."""
    if ctx.unfiltered.contact().known_leader:
        return ""
    _, verdict = await judged_members(ctx)
    return verdict.outage


@routes.add("GET", "/v1/mesh/nodes", response=MeshNodes)
async def nodes(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Which nodes are alive, and who leads. Works without a leader."""
    roster, verdict = await judged_members(ctx)
    leader = "" if verdict.no_leader else roster.server_at(await call_operator(ctx.backend, LeaderAddress()))
    rows: list[NodeLiveness] = [
        {"Node": name, "State": verdict.state_of(name), "Server": name in roster.servers, "Leader": name == leader}
        for name in roster.nodes
    ]
    body: MeshNodes = {"Nodes": rows, "Outage": verdict.outage}
    heard_at = time.time() - ctx.backend.contact().last_contact_ms / 1000
    if verdict.outage and heard_at > ctx.agent.started_at:
        body["LastContact"] = time_text(heard_at)
    return json_response(body, headers=filtered_by_acls(roster.is_filtered))
