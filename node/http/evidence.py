"""Collects the evidence for a diagnosis (`node.diagnosis`) from the catalog and the agents."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import replace

import msgspec

from node.diagnosis.evidence import Evidence, ListenerKey, PathProbe, ProxyState, proxies_of
from node.diagnosis.failures import sustained_streaks
from node.diagnosis.gateways import gateway_names
from node.diagnosis.problems import Mesh
from node.diagnosis.reachability import stalled_paths
from node.diagnosis.route_errors import server_errors
from node.diagnosis.services import needed_services
from node.diagnosis.shared_entries import local_entries
from node.errors import BadRequest, NodeError, Refused
from node.http.context import Context
from node.http.shared_datacenters import shared_services
from node.protocol.declarations import call_operator
from node.protocol.reports import (
    AgentProbeReply,
    AgentProbeRequest,
    GetRouteTraffic,
    Probe,
    RouteTraffic,
)
from raftstate.chain.listener_name import is_listener
from raftstate.model.catalog import InstanceHealth
from raftstate.model.clusters import LinkedTrust, split_qualified_name
from raftstate.model.intention import Intention
from raftstate.model.sidecar import ProbeResult
from raftstate.model.wire import to_msgpack
from raftstate.model.wording import join_names

CONCURRENT_READS = 20
LISTENER_PROBE_S, PLAIN_CONNECT_S, PATH_PROBE_S = 4.0, 0.75, 6.0
"""Timeouts for probing a listener, for a plain TCP connection, and for a probe from one sidecar to another."""


def may_diagnose(ctx: Context) -> bool:
    """Whether the token may read all the data that a diagnosis reveals."""
    reader = ctx.reader
    return reader is None or (
        reader.can_read_all("service", "node")
        and reader.can_read("mesh", "")
        and reader.can_read_result("intentions.list", {})
    )


async def collect_evidence(ctx: Context, mesh: Mesh, *, probe: bool) -> Evidence:
    """Return the evidence. ``probe``: test listeners, upstreams, applications, and paths whose calls have stalled.

    Raises NodeError.
    """
    proxies = proxies_of(mesh.traffic)
    services = frozenset((await ctx.unfiltered.query("catalog.services", {}, mode="stale")).raw)
    mesh, notes, unverified = await _without_remote_entries(ctx, mesh, proxies, services)
    gateways = gateway_names(mesh.entries, proxies)
    unreported = needed_services(mesh.entries, proxies).keys() - {proxy.service for proxy in proxies}
    service_names = sorted({*gateways, *unreported})
    reporting = [proxy for proxy in proxies if probe and proxy.node not in mesh.traffic["Silent"]]
    listener_probes, upstream_probes, app_probes = await asyncio.gather(
        asyncio.gather(*(_probe(ctx, proxy) for proxy in proxies if probe and proxy.kind and proxy.ready)),
        probe_upstreams(ctx, reporting),
        probe_apps(ctx, [(proxy.node, proxy.instance) for proxy in reporting if proxy.ready and not proxy.kind]),
    )
    instances, sidecars, intentions = await asyncio.gather(
        _health(ctx, "health.service", service_names),
        _health(ctx, "health.connect", service_names),
        ctx.unfiltered.query("intentions.list", {}, mode="stale"),
    )
    evidence = Evidence(
        mesh,
        services,
        instances,
        sidecars,
        intentions.decode(list[Intention]),
        ctx.default_allow,
        {key: result for results in listener_probes for key, result in results.items()},
        upstream_probes=upstream_probes,
        app_probes=app_probes,
        notes=notes,
        unverified=unverified,
        trusted_clusters=await _trusted_clusters(ctx) if any("@" in name for name in unreported) else frozenset(),
        route_traffic=await route_traffic(ctx) if server_errors(sustained_streaks(proxies)) else {},
    )
    paths = await asyncio.gather(*(_probe_path(ctx, *path) for path in (stalled_paths(evidence) if probe else ())))
    return replace(evidence, path_probes=[result for results in paths for result in results])


async def _trusted_clusters(ctx: Context) -> frozenset[str]:
    try:
        rows = (await ctx.unfiltered.query("connect.linked_trust", mode="stale")).decode(list[LinkedTrust])
    except BadRequest:  # an older server has no links
        return frozenset()
    return frozenset(row.cluster for row in rows)


async def _without_remote_entries(
    ctx: Context, mesh: Mesh, proxies: Sequence[ProxyState], services: frozenset[str]
) -> tuple[Mesh, list[str], str]:
    """Omit the replicated entries that only another datacenter uses, or may use if it could not be checked.

    Return the mesh, notes about the omitted entries, and why some are unverified (empty if none is).
    """
    missing = {*gateway_names(mesh.entries, ()), *needed_services(mesh.entries, ())} - services
    missing = {name for name in missing if not split_qualified_name(name)[1]}
    if not missing:
        return mesh, [], ""
    shared = await shared_services(ctx)
    if not (shared.results or shared.unchecked):
        return mesh, [], ""
    entries, notes = local_entries(mesh.entries, proxies, services, shared.results)
    notes += (
        f"datacenter {name} could not be checked, so a gateway or service that is missing here may run there"
        for name in shared.unchecked
    )
    unverified = ""
    if shared.unchecked:
        unknown = missing.difference(*shared.results.values(), (proxy.service for proxy in proxies))
        possible = {name: unknown | shared.results.get(name, frozenset()) for name in shared.unchecked}
        certain, _ = local_entries(mesh.entries, proxies, services, {**shared.results, **possible})
        if certain != entries:
            entries = certain
            unverified = (
                f"{join_names(shared.unchecked)} could not be checked for what is not registered here: "
                f"{join_names(sorted(unknown))}"
            )
    return replace(mesh, entries=entries), notes, unverified


async def route_traffic(ctx: Context, gateway: str = "") -> dict[str, list[RouteTraffic]]:
    """Return the traffic of the routes of one gateway, or of all."""
    try:
        reply = await call_operator(ctx.unfiltered, GetRouteTraffic(gateway))
    except (BadRequest, Refused):  # an older server does not know the RPC
        return {}
    return msgspec.convert(reply, dict[str, list[RouteTraffic]])


async def _probe_path(ctx: Context, caller: ProxyState, callees: Sequence[ProxyState]) -> list[PathProbe]:
    """Probe the callees' sidecars from a caller.

    The caller's agent first tries plain TCP connections, which never reach an app. If none of them times out, the
    probes are skipped.
    """
    targets = tuple((callee.service, callee.node, callee.instance) for callee in callees)
    connect_results = await run_probes(ctx, AgentProbeRequest(caller.node, "", "", targets), PLAIN_CONNECT_S)
    if connect_results and all(result.cause != "timeout" for result in connect_results):
        return []
    results = await run_probes(
        ctx, AgentProbeRequest(caller.node, caller.service, caller.instance, targets), PATH_PROBE_S
    )
    return [PathProbe(caller, callee, result) for callee, result in zip(callees, results, strict=False)]


async def _health(ctx: Context, query: str, names: Sequence[str]) -> dict[str, list[InstanceHealth]]:
    by_service: dict[str, list[InstanceHealth]] = {}
    for start in range(0, len(names), CONCURRENT_READS):
        batch = names[start : start + CONCURRENT_READS]
        results = await asyncio.gather(
            *(ctx.unfiltered.query(query, {"service": name}, mode="stale") for name in batch)
        )
        by_service |= {name: item.decode(list[InstanceHealth]) for name, item in zip(batch, results, strict=True)}
    return by_service


async def _probe(ctx: Context, gateway: ProxyState) -> dict[ListenerKey, ProbeResult]:
    """Return the results of connecting to a gateway's listeners; none if its agent cannot be asked."""
    upstreams = gateway.dependencies.upstreams if gateway.dependencies is not None else ()
    names = tuple(upstream.name for upstream in upstreams if is_listener(upstream.service))
    if not names:
        return {}
    results = await run_probes(
        ctx, AgentProbeRequest(gateway.node, gateway.service, gateway.instance, (), listeners=names)
    )
    return {(gateway.node, gateway.instance, name): item for name, item in zip(names, results, strict=False)}


async def probe_upstreams(
    ctx: Context, proxies: Sequence[ProxyState], service: str = ""
) -> dict[ListenerKey, ProbeResult]:
    """Test the ports of the sidecars' upstreams, or only of those for ``service``. Slow agents are skipped."""
    by_node: dict[str, list[tuple[str, str]]] = {}
    for proxy in proxies:
        if proxy.ready and not proxy.kind and proxy.dependencies is not None:
            for upstream in proxy.dependencies.upstreams:
                if service in ("", upstream.service) and not upstream.on_demand:
                    by_node.setdefault(proxy.node, []).append((proxy.instance, upstream.name))
    results = await _probe_nodes(
        ctx, [AgentProbeRequest(node, "", "", (), upstreams=tuple(keys)) for node, keys in by_node.items()]
    )
    return {(node, *key): item for node in results for key, item in zip(by_node[node], results[node], strict=False)}


async def probe_apps(ctx: Context, instances: Iterable[tuple[str, str]]) -> dict[tuple[str, str], ProbeResult]:
    """Have agents check whether applications, given by node and instance, are hung. Slow agents are skipped."""
    by_node: dict[str, list[str]] = {}
    for node, instance in instances:
        by_node.setdefault(node, []).append(instance)
    results = await _probe_nodes(
        ctx, [AgentProbeRequest(node, "", "", (), apps=tuple(names)) for node, names in by_node.items()]
    )
    return {(node, name): item for node in results for name, item in zip(by_node[node], results[node], strict=False)}


async def _probe_nodes(ctx: Context, requests: Sequence[AgentProbeRequest]) -> dict[str, tuple[ProbeResult, ...]]:
    """Run one request on each node, and return the results that arrive in time."""
    by_node: dict[str, tuple[ProbeResult, ...]] = {}
    slots = asyncio.Semaphore(CONCURRENT_READS)

    async def probe_node(request: AgentProbeRequest) -> None:
        async with slots:
            by_node[request.node] = await run_probes(ctx, request)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LISTENER_PROBE_S):
            await asyncio.gather(*map(probe_node, requests))
    return by_node


async def run_probes(
    ctx: Context, request: AgentProbeRequest, timeout_s: float = LISTENER_PROBE_S
) -> tuple[ProbeResult, ...]:
    """Have an agent run probes. There are no results if the agent cannot be asked."""
    try:
        async with asyncio.timeout(timeout_s):
            if ctx.is_own_node(request.node):
                return await ctx.agent.mesh_reports.run_probes(request)
            reply = await call_operator(ctx.unfiltered, Probe(to_msgpack(request)))
            return msgspec.convert(reply, AgentProbeReply).results
    except (NodeError, TimeoutError):
        return ()
