"""Requests the reports of other nodes that the diagnosis reads."""

import msgspec

from node.backend.interface import Reads
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import FederationStatus, GetFederation
from node.backend.protocol.reports import AgentProbeReply, AgentProbeRequest, Probe
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.wire import to_msgpack


async def probe_results(backend: Reads, request: AgentProbeRequest) -> tuple[ProbeResult, ...]:
    """Have another agent run probes. Raises NodeError."""
    reply = msgspec.convert(await call_operator(backend, Probe(to_msgpack(request))), AgentProbeReply)
    return reply.results


async def federation_status(backend: Reads) -> FederationStatus:
    """Return the links of this node's server. Raises NodeError."""
    return await call_operator(backend, GetFederation())
