"""Connectivity probes from an instance on this host, run by its sidecar or else by this agent.

Envoy and sidecars of older releases cannot run probes. The agent then uses the instance's leaf certificate.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence

from node.agent.leaf import LeafManager
from node.agent.streams.probes import SidecarProbes
from node.agent.traffic import endpoints_of
from node.backend import Backend
from node.mesh.reports import AgentProbeRequest
from raftstate.model.address import host_port
from raftstate.model.catalog import InstanceHealth
from raftstate.model.sidecar import PROBE_TARGETS_MAX, Endpoint, ProbeResult

CONNECT_TIMEOUT_S = 4.0
GONE = ProbeResult("gone", "the caller's agent cannot find its sidecar in the catalog")


async def run_probes(
    backend: Backend, leaves: LeafManager, probes: SidecarProbes, request: AgentProbeRequest
) -> tuple[ProbeResult, ...]:
    """Look up the target instances in the catalog, probe them and return the results. Raises NodeError."""
    if request.upstreams:
        return await probes.probe_upstreams(request.upstreams)
    if request.listeners:
        return await probes.probe_listeners(request.instance, request.listeners, request.host)
    callees = request.callees[:PROBE_TARGETS_MAX]
    endpoints: dict[tuple[str, str, str], Endpoint] = {}
    for service in {service for service, _, _ in callees}:
        response = await backend.query("health.connect", {"service": service}, mode="stale")
        rows = response.decode(list[InstanceHealth])
        endpoints |= {
            (service, endpoint.node, endpoint.service_id): endpoint
            for endpoint in endpoints_of(rows, destination=service)
        }
    targets = [endpoints[callee] for callee in callees if callee in endpoints]
    if not request.instance:
        results: tuple[ProbeResult, ...] | None = tuple(await asyncio.gather(*map(_connect, targets)))
    else:
        results = await probes.run(request.instance, targets)
    if results is None:
        results = await _probe_from_agent(leaves, request, targets)
    outcomes = dict(zip((callee for callee in callees if callee in endpoints), results, strict=False))
    return tuple(outcomes.get(callee, GONE) for callee in callees)


async def _probe_from_agent(
    leaves: LeafManager, request: AgentProbeRequest, callees: Sequence[Endpoint]
) -> tuple[ProbeResult, ...]:
    from proxy.clusters.probe import probe_instances  # imported lazily: it loads the cryptography package

    leaf, bundle = leaves.cached(request.service, request.instance), leaves.roots()
    if leaf is None or bundle is None:
        return (ProbeResult("certificate", f"the agent has no certificate for {request.instance}"),) * len(callees)
    return await probe_instances(leaf, [root.root_cert for root in bundle.roots], callees)


async def _connect(callee: Endpoint) -> ProbeResult:
    """Connect to a sidecar and send nothing."""
    address = host_port(callee.address, callee.port)
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(callee.address, callee.port)
    except TimeoutError:
        return ProbeResult("timeout", f"no response within {CONNECT_TIMEOUT_S:g} s", address)
    except OSError as error:
        return ProbeResult("refused", os.strerror(error.errno) if error.errno else str(error), address)
    writer.transport.abort()
    return ProbeResult("", "", address)
