"""``GET /v1/mesh/status``: a summary of the mesh and its problems, worst first (Lictor extension)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Container, Iterable
from dataclasses import replace
from typing import Any

import msgspec
from aiohttp import web

from node.config.settings import is_loopback
from node.diagnosis.datacenters import Datacenters
from node.diagnosis.peerings import Peerings
from node.diagnosis.problems import STOPPED, Mesh, worst_first
from node.diagnosis.remote_services import without_local_datacenter
from node.diagnosis.report import Report, diagnose
from node.diagnosis.root_causes import find_problems
from node.diagnosis.shared_entries import with_shared_scope
from node.errors import BadRequest, NodeError, NoLeader, NoPath
from node.http.context import Context
from node.http.datacenter_status import collect_datacenters
from node.http.endpoints.intentions import peer_intentions
from node.http.evidence import collect_evidence, may_diagnose
from node.http.instances import CatalogInstances
from node.http.peering_status import collect_peerings
from node.http.respond import filtered_by_acls, json_response
from node.protocol.declarations import call_operator
from node.protocol.external_rpcs import NO_AGENT, ExternalNode, ListExternal
from node.protocol.operator_rpcs import AutopilotServer, GetAutopilotHealth
from node.queries.gateways import certificate_statuses_of, entries_with_indexes
from node.queries.server_names import SERVER_SERVICE
from proxy.authz import compile_policy
from raftstate.model.catalog import (
    CRITICAL,
    NODE_WARNING,
    SERF_HEALTH,
    WARNING,
    CatalogNode,
    CatalogService,
    Check,
    InstanceHealth,
)
from raftstate.model.durations import parse_duration_s
from raftstate.model.exposed_key import ExposedKey
from raftstate.model.identity import Identity
from raftstate.model.intention import Intention

Pairs = frozenset[tuple[str, str]]
"""Sources and destinations."""
TIMEOUT_S = 1.5
"""Timeout after which the servers count as unreachable."""
LEADER_POLL_S = 0.5
"""How often a request in progress checks that there is still a leader."""
LAST_CONTACT_MAX_S = 3.0
"""A server counts as down when the leader has not heard from it for this long."""
SIDECAR_SUFFIX = "-sidecar-proxy"
NO_SERVER = "the servers have no leader, or this agent cannot reach them"
RESTRICTED = "access control hides part of the mesh from this token: it needs to read all services, nodes and mesh"
LINKS_RESTRICTED = "federation links and replication were not checked either, which operator:read would allow"
FAILED_NODES_MAX = 100
"""Maximum number of unresponsive nodes whose services are examined."""


async def status(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Counts of servers, agents, services and sidecars, and current problems. Works without a leader.

    ``?fresh`` waits for current reports from the sidecars, and probes ports. ``?objects`` adds the state
    of every declared object.
    """
    no_quorum = await _lost_quorum(ctx)
    if not no_quorum:
        # Poll the quorum meanwhile: if the leader is lost, these reads would wait for an election that may never end.
        response = asyncio.create_task(_status(ctx, request, ""))
        try:
            while not no_quorum:
                await asyncio.wait([response], timeout=LEADER_POLL_S)
                if response.done() and not isinstance(response.exception(), NoLeader):
                    return response.result()
                no_quorum = await _lost_quorum(ctx)
                if response.done() and not no_quorum:
                    return response.result()
        finally:
            response.cancel()
    return await _status(ctx, request, no_quorum)


async def _status(ctx: Context, request: web.Request, no_quorum: str) -> web.StreamResponse:
    """Build the response. ``no_quorum``: why there is no leader; empty if there is one."""
    counts = dict.fromkeys(("Servers", "Agents", "Services", "Sidecars", "ExternalNodes"), 0)
    wants_fresh = "fresh" in request.query
    is_stale, hidden = wants_fresh and not ctx.mesh.is_fresh, False
    try:
        async with asyncio.timeout(TIMEOUT_S if no_quorum else None):
            mesh, counts, hidden = await _mesh(ctx, no_quorum)
    except (NodeError, TimeoutError):
        if not no_quorum:
            raise
        mesh = Mesh({"Pairs": [], "Sidecars": [], "Silent": []}, _is_local(ctx), no_quorum)
    if is_stale and not no_quorum and all(problem.level > STOPPED for problem in find_problems(mesh)):
        await ctx.mesh.refresh()
        mesh, counts, hidden = await _mesh(ctx, no_quorum)
    unverified = "there is no leader" if no_quorum else "" if may_diagnose(ctx) else RESTRICTED
    report = (
        Report(find_problems(mesh)) if unverified else diagnose(await collect_evidence(ctx, mesh, probe=wants_fresh))
    )
    datacenters, unverified_links = await _datacenters(ctx, no_quorum)
    if not no_quorum:
        unverified = "; ".join(filter(None, (unverified or report.unverified, unverified_links)))
    if datacenters is not None:
        problems = [with_shared_scope(problem, datacenters.sharing()) for problem in report.problems]
        report = replace(report, problems=worst_first([*problems, *datacenters.problems()]))
    peerings, unverified_peerings = await _peerings(ctx, no_quorum)
    unverified = unverified or unverified_peerings
    if peerings.stored:
        report = replace(report, problems=worst_first(peerings.merged_with(report.problems)))
    body = {
        **counts,
        "Troubles": report.problems,
        "Healthy": report.is_healthy and not unverified,
        "Unverified": unverified,
        "UnverifiedCalls": report.unverified_calls,
        "Notes": report.notes,
        "Objects": report.objects if "objects" in request.query else (),
        "Datacenters": datacenters.rows() if datacenters is not None else (),
        "Peerings": peerings.rows(),
        "DefaultIntentionPolicy": "allow" if ctx.default_allow else "deny",
    }
    return json_response(body, headers=filtered_by_acls(hidden))


async def _datacenters(ctx: Context, no_quorum: str) -> tuple[Datacenters | None, str]:
    """Return the state of links and replication, or else why it could not be read."""
    if not (may_diagnose(ctx) or ctx.may_read("operator", "")):
        return None, LINKS_RESTRICTED
    try:
        async with asyncio.timeout(TIMEOUT_S if no_quorum else None):
            datacenters = await collect_datacenters(ctx, has_leader=not no_quorum)
    except (NodeError, TimeoutError) as error:
        return None, f"the links to other datacenters cannot be read: {error}"
    return datacenters, "" if datacenters is None else datacenters.unverified


async def _peerings(ctx: Context, no_quorum: str) -> tuple[Peerings, str]:
    """Return the state of the peerings, and why it could not be read."""
    try:
        async with asyncio.timeout(TIMEOUT_S if no_quorum else None):
            return await collect_peerings(ctx), ""
    except (NodeError, TimeoutError) as error:
        return Peerings(), f"the peerings cannot be read: {error}"


async def report_of(ctx: Context, *, probe: bool = True) -> Report:
    """Return a current diagnosis of the whole mesh; an empty one if the token may not read all of it."""
    if not may_diagnose(ctx):
        return Report()
    return diagnose(await collect_evidence(ctx, (await _mesh(ctx, ""))[0], probe=probe))


async def _lost_quorum(ctx: Context) -> str:
    """Return why there is no leader, or an empty string. Raises NoPath."""
    if ctx.backend.contact().known_leader:
        return ""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await ctx.unfiltered.query("catalog.datacenters")
    except NoLeader as error:
        return str(error).removeprefix("No cluster leader: ")
    except NoPath:
        raise  # nothing is known about the leader of an unreachable datacenter
    except (NodeError, TimeoutError):
        return NO_SERVER
    return ""


async def _mesh(ctx: Context, lost_quorum: str) -> tuple[Mesh, dict[str, int], bool]:
    """Return the mesh's state, its counts, and whether ACLs filtered anything out."""
    servers, agents, services, critical, warnings, (_, traffic) = await asyncio.gather(
        ctx.backend.query("catalog.service", {"service": SERVER_SERVICE}, mode="stale"),
        ctx.backend.query("health.agents", {}, mode="stale"),
        ctx.backend.query("catalog.services", {}, mode="stale"),
        ctx.backend.query("health.state", {"state": CRITICAL}, mode="stale"),
        ctx.backend.query("health.state", {"state": WARNING}, mode="stale"),
        ctx.mesh.read(),
    )
    checks = critical.decode(list[Check])
    instances = await _instances(ctx, checks)
    server_nodes = frozenset(row.node for row in servers.decode(list[CatalogService]))
    raft_servers, external, (entries, modified) = (
        ([], [], ({}, {}))
        if lost_quorum
        else await asyncio.gather(_raft_servers(ctx), _external(ctx), entries_with_indexes(ctx.unfiltered))
    )
    unreachable = frozenset(
        row["Name"] for row in raft_servers if parse_duration_s(row["LastContact"]) > LAST_CONTACT_MAX_S
    )
    down = {check.node for check in checks if check.check_id == SERF_HEALTH}
    former = (server_nodes & down) - {row["Name"] for row in raft_servers} if raft_servers else frozenset()
    server_nodes -= former
    server_nodes |= unreachable  # force-leave removes a server from the catalog, but not from Raft
    entries = dict(without_local_datacenter(entries, ctx.datacenter))
    allowed, per_request, explicitly_denied = await _classify_pairs(ctx, traffic["Pairs"])
    mesh = Mesh(
        traffic,
        _is_local(ctx),
        lost_quorum,
        server_nodes,
        unreachable,
        [*checks, *(item for item in warnings.decode(list[Check]) if item.check_id.startswith(NODE_WARNING))],
        instances,
        {node.node: NO_AGENT for node in external if any(check.why == NO_AGENT for check in node.checks)},
        allowed,
        await certificate_statuses_of(ctx.unfiltered, entries) if ctx.may_read("mesh", "") else (),
        time.time(),
        entries,
        per_request=per_request,
        modified=modified,
        explicitly_denied=explicitly_denied,
        exposed_keys=await _exposed_keys(ctx) if not lost_quorum and ctx.may_read("mesh", "") else None,
        non_voters=frozenset(row["Name"] for row in raft_servers if not row["Voter"]) - unreachable,
        former_servers=former,
    )
    counts = {
        "Servers": len(server_nodes),
        "Agents": len({item.node for item in agents.decode(list[Check])} - server_nodes - former),
        "Services": len(
            [name for name in services.raw if name != SERVER_SERVICE and not _is_sidecar_name(name, services.raw)]
        ),
        "Sidecars": len(traffic["Sidecars"]),
        "ExternalNodes": len(external),
    }
    hidden = services.filtered or critical.filtered or agents.filtered or ctx.mesh.filtered
    return mesh, counts, hidden


def _is_local(ctx: Context) -> bool:
    return is_loopback(ctx.agent.options.address)


async def _external(ctx: Context) -> list[ExternalNode]:
    """Return the external nodes; none if the servers do not respond."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            nodes = msgspec.convert(await call_operator(ctx.unfiltered, ListExternal()), list[ExternalNode])
    except (NodeError, TimeoutError):
        return []
    return [node for node in nodes if ctx.may_read("node", node.node)]


async def _exposed_keys(ctx: Context) -> list[ExposedKey]:
    """Return the private keys that were stored in plain text; none if the server runs an older release."""
    try:
        return (await ctx.unfiltered.query("config.exposed_keys", mode="stale")).decode(list[ExposedKey])
    except BadRequest:
        return []


def _is_sidecar_name(name: str, services: Container[str]) -> bool:
    """Whether a name is the default sidecar name of a service, as used by `lictor connect` and Consul."""
    return name.endswith(SIDECAR_SUFFIX) and name.removesuffix(SIDECAR_SUFFIX) in services


async def _raft_servers(ctx: Context) -> list[AutopilotServer]:
    """Return the servers as the leader sees them. It notices a failure before their checks turn critical."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            health = await call_operator(ctx.unfiltered, GetAutopilotHealth())
    except (NodeError, TimeoutError):
        return []  # fall back on the health checks
    return [row for row in health["Servers"] if ctx.may_read("node", row["Name"])]


async def _instances(ctx: Context, checks: Iterable[Check]) -> list[InstanceHealth]:
    """Return all instances of each service that has a critical instance or a critical sidecar."""
    names = {check.service_name for check in checks if check.service_name}
    for node in [check.node for check in checks if check.check_id == SERF_HEALTH][:FAILED_NODES_MAX]:
        result = await ctx.backend.query("catalog.node", {"node": node}, mode="stale")
        if result.raw is not None:
            names |= {service.service for service in result.decode(CatalogNode).services.values()}
    rows = [row async for row in CatalogInstances(ctx, sorted(names - {SERVER_SERVICE}))]
    apps = {row.service.proxy.destination_service_name for row in rows if row.service.proxy is not None}
    return rows + [row async for row in CatalogInstances(ctx, sorted(apps - names))]


async def _classify_pairs(ctx: Context, pairs: Iterable[dict[str, Any]]) -> tuple[Pairs, Pairs, Pairs]:
    """Classify the pairs whose calls were denied or audited.

    Return those that the intentions now allow, those that have per-request permissions, and those denied by an
    exact-match intention.
    """
    denied = [(pair["Source"], pair["Destination"]) for pair in pairs if pair["LastRefusal"] or pair["LastAudited"]]
    allowed, per_request, explicitly_denied = set(), set(), set()
    for destination in {to for _, to in denied}:
        params = {"by": "destination", "name": destination, "instance": "*"}
        rows = (await ctx.unfiltered.query("intentions.match", params, mode="stale")).decode(list[Intention])
        if any(to == destination and Identity.named(source).peer for source, to in denied):
            rows += await peer_intentions(ctx, destination, "*")
        policy = compile_policy(rows, ctx.default_allow)
        for source, to in denied:
            if to == destination:
                decision = policy.decide(caller := Identity.named(source), destination, "")
                if decision.permissions:
                    per_request.add((source, destination))
                elif decision.allowed:
                    allowed.add((source, destination))
                elif (row := decision.intention) and (row.source_name, row.destination_name) == (caller.service, to):
                    explicitly_denied.add((source, destination))
    return frozenset(allowed), frozenset(per_request), frozenset(explicitly_denied)
