"""Whether a running mesh gateway can reach the other clusters."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from node.diagnosis.evidence import ProxyState
from node.diagnosis.objects import WORKING, Finding, failing
from node.diagnosis.problems import DEGRADED, STOPPED
from raftstate.model.clusters import describe_cluster
from raftstate.model.observations import ClusterRelay
from raftstate.model.wording import join_names

Reports = list[tuple[ProxyState, ClusterRelay]]


def relay_findings(name: str, proxies: Sequence[ProxyState]) -> Iterator[Finding]:
    """Yield a finding for each cluster that the instances of a mesh gateway cannot all reach."""
    for cluster, reports in sorted(_by_cluster(proxies).items()):
        blocked = [proxy for proxy, item in reports if item.problem]
        if not blocked:
            continue
        text, node = _describe(reports), blocked[0].node
        remedy = f"check the mesh gateways of {describe_cluster(cluster)}, and the firewall between them"
        if len(blocked) == len(reports):
            yield failing("port", text, remedy, STOPPED, service=name, node=node)
        else:
            yield Finding(WORKING, text, "port", remedy, DEGRADED, name, node=node)


def cut_off_from(cluster: str, proxies: Iterable[ProxyState]) -> str:
    """Describe the mesh gateways that cannot reach a cluster; empty if there are none."""
    return _describe(_by_cluster(proxies).get(cluster, []))


def _by_cluster(proxies: Iterable[ProxyState]) -> dict[str, Reports]:
    by_cluster: dict[str, Reports] = {}
    for proxy in proxies:
        relay = proxy.observations.relay if proxy.ready and proxy.observations is not None else None
        for item in relay.clusters if relay is not None else ():
            by_cluster.setdefault(item.cluster, []).append((proxy, item))
    return by_cluster


def _describe(reports: Reports) -> str:
    blocked = [(proxy, item) for proxy, item in reports if item.problem]
    if not blocked:
        return ""
    names, first = join_names(proxy.display_name for proxy, _ in blocked), blocked[0][1]
    subject = f"the mesh gateway {names} is" if len(blocked) == 1 else f"the mesh gateways {names} are"
    return f"{subject} cut off from {describe_cluster(first.cluster)}: {first.problem}"
