"""Connectivity probes from an instance on this host, run by its sidecar or else by this agent.

Envoy cannot run probes. The agent then uses the instance's leaf certificate.
"""

import asyncio
import errno
from collections.abc import Sequence

from msgspec import UNSET

from node.agent.proxy_config.leaf import LeafManager
from node.agent.streams.probes import SidecarProbes
from node.backend.interface import Backend, backend_of
from node.backend.protocol.reports import EXPIRED, AgentProbeRequest
from node.backend.selection.listed_instances import instances_query, remote_endpoints
from node.backend.selection.proxy_settings import endpoints_of
from proxy.net.os_errors import reason_of
from raftstate.lookups import connect_in_turn
from raftstate.model.proxy.plan import Target
from raftstate.model.proxy.sidecar import PROBE_TARGETS_MAX, Endpoint, ProbeResult, SidecarUpstream
from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.rows.ports import split_port_reference
from raftstate.model.values.address import host_port
from raftstate.model.values.clusters import split_service_key
lazy from proxy.clusters.gateway_dialer import paths_to
lazy from proxy.clusters.probe import probe_instances
lazy from proxy.identity.peer import Revoked

CONNECT_TIMEOUT_S = 4.0
GONE = ProbeResult("gone", "the caller's agent cannot find its sidecar in the catalog")


async def run_probes(
    backend: Backend, leaves: LeafManager, probes: SidecarProbes, request: AgentProbeRequest
) -> tuple[ProbeResult, ...]:
    """Look up the target instances in the catalog, probe them and return the results. Raises NodeError."""
    if request.serials_of:
        serials = await leaves.serials_of(request.serials_of)
        return tuple(ProbeResult(EXPIRED if is_expired else "", serial) for serial, is_expired in serials.items())
    if request.upstreams:
        return await probes.probe_upstreams(request.upstreams)
    if request.listeners:
        return await probes.probe_listeners(request.instance, request.listeners, request.host)
    callees = request.callees[:PROBE_TARGETS_MAX]
    endpoints: dict[tuple[str, str, str], Endpoint] = {}
    for service in {service for service, _, _ in callees}:
        endpoints |= {(service, item.node, item.service_id): item for item in await _endpoints(backend, service)}
    targets = [endpoints[callee] for callee in callees if callee in endpoints]
    if not request.instance:
        results: tuple[ProbeResult, ...] | None = tuple(await asyncio.gather(*map(_connect, targets)))
    else:
        results = await probes.run(request.instance, targets)
    if results is None:
        results = await _probe_from_agent(backend, leaves, request, targets, probes.upstreams_of(request.instance))
    outcomes = dict(zip((callee for callee in callees if callee in endpoints), results, strict=False))
    return tuple(outcomes.get(callee, GONE) for callee in callees)


async def _endpoints(backend: Backend, key: str) -> Sequence[Endpoint]:
    """Return the endpoints of the service with this `service_key`, whose name may be a `port_reference`."""
    reference, cluster = split_service_key(key)
    service, port = split_port_reference(reference)
    target = Target("", service, cluster=cluster, port=port or UNSET)
    response = await backend_of(backend, cluster).query(instances_query(cluster), {"service": service}, mode="stale")
    rows = response.decode(list[InstanceHealth])
    if cluster:
        return [endpoint for _, endpoint in remote_endpoints(rows, target)]
    return endpoints_of(rows, target)


async def _probe_from_agent(
    backend: Backend,
    leaves: LeafManager,
    request: AgentProbeRequest,
    callees: Sequence[Endpoint],
    upstreams: Sequence[SidecarUpstream],
) -> tuple[ProbeResult, ...]:
    leaf = leaves.cached(request.service, request.instance)
    bundle = leaves.roots()
    if leaf is None or bundle is None:
        return (ProbeResult("certificate", f"the agent has no certificate for {request.instance}"),) * len(callees)
    linked: list[LinkedTrust] = []
    if any(callee.cluster for callee in callees):
        linked = (await backend.query("connect.linked_trust", mode="stale")).decode(list[LinkedTrust])
    roots = [root.root_cert for root in bundle.roots]
    return await probe_instances(leaf, roots, callees, Revoked((), linked), linked, paths_to(callees, upstreams))


async def _connect(callee: Endpoint) -> ProbeResult:
    """Connect to a sidecar and send nothing."""
    address = host_port(callee.address, callee.port)
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await connect_in_turn(callee.address, lambda ip: asyncio.open_connection(ip, callee.port))
    except TimeoutError:
        return ProbeResult("timeout", f"no response within {CONNECT_TIMEOUT_S:g} s", address)
    except OSError as error:
        cause = "no-descriptors" if error.errno in (errno.EMFILE, errno.ENFILE) else "refused"
        return ProbeResult(cause, reason_of(error), address)
    writer.transport.abort()
    return ProbeResult("", "", address)
