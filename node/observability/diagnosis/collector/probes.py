"""Probes the instances at the end of a path."""

import msgspec

from node.backend.fairness.subtasks import gather
from node.backend.protocol.reports import AgentProbeRequest
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.collector.ends import Callees
from node.observability.diagnosis.path import Path
from raftstate.model.proxy.sidecar import PROBE_TARGETS_MAX
from raftstate.model.rows.ports import port_reference
from raftstate.model.values.clusters import qualified_name, service_key


async def with_probes(collector: Collector, source: str, path: Path, found: Callees) -> Path:
    """Return the path with the results of probes from the first caller that can send them."""
    caller = next((item for item in path.callers if item.is_running and not (item.cluster or item.unnamed)), None)
    targets = [
        found.endpoints[callee.node, callee.id]
        for callee in path.callees
        if callee.key in found.endpoints and callee.is_running
    ][:PROBE_TARGETS_MAX]
    if caller is None or not targets:
        return path
    keys = tuple(
        (
            found.probed_as.get(item.service_id)
            or service_key(port_reference(item.service, item.port_name or ""), item.cluster),
            item.node,
            item.service_id,
        )
        for item in targets
    )
    outcomes, apps = await gather(
        collector.send_probes(AgentProbeRequest(caller.node, source, caller.id, keys), collector.backend),
        collector.probe_apps((item.node, item.service_id) for item in targets if not (item.gateway or item.cluster)),
    )
    probes = {
        (qualified_name(item.node, item.cluster), item.service_id): outcome
        for item, outcome in zip(targets, outcomes, strict=False)
    }
    hangs = {key: result.text for key, result in apps.items()}
    callees = [
        msgspec.structs.replace(callee, probe=probes.get(callee.key), hang_evidence=hangs.get(callee.key, ""))
        for callee in path.callees
    ]
    return msgspec.structs.replace(path, callees=tuple(callees))
