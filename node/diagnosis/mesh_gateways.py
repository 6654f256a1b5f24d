"""Whether a running mesh gateway can reach the other clusters."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from node.diagnosis.evidence import ProxyState
from node.diagnosis.objects import WORKING, Finding, failing
from node.mesh.problems import DEGRADED, STOPPED
from raftstate.model.clusters import describe_cluster
from raftstate.model.observations import ClusterRelay


def relay_findings(name: str, proxies: Sequence[ProxyState]) -> Iterator[Finding]:
    """Yield a finding for each cluster that the instances of a mesh gateway cannot all reach."""
    by_cluster: dict[str, list[tuple[ProxyState, ClusterRelay]]] = {}
    for proxy in proxies:
        relay = proxy.observations.relay if proxy.ready and proxy.observations is not None else None
        for item in relay.clusters if relay is not None else ():
            by_cluster.setdefault(item.cluster, []).append((proxy, item))
    for cluster, reports in sorted(by_cluster.items()):
        blocked = [(proxy, item) for proxy, item in reports if item.problem]
        if not blocked:
            continue
        proxy, item = blocked[0]
        text = f"the mesh gateway {proxy.display_name} is cut off from {describe_cluster(cluster)}: {item.problem}"
        remedy = f"check the mesh gateways of {describe_cluster(cluster)}, and the firewall between them"
        if len(blocked) == len(reports):
            yield failing("port", text, remedy, STOPPED, service=name, node=proxy.node)
        else:
            yield Finding(WORKING, text, "port", remedy, DEGRADED, name, node=proxy.node)
