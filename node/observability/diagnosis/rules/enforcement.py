"""Rules about proxies that have not applied what is stored."""

from collections.abc import Iterable, Iterator

from node.backend.protocol.enforcement_rpcs import ProxyProblem, Reason
from node.observability.diagnosis.catalog.enforcement import PROXY_BEHIND
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import DEGRADED, WARNING, Finding
from node.observability.diagnosis.rules import rule
from node.observability.enforcement_wording import EXPLANATIONS
from raftstate.model.values.wording import join_names

NORMAL_LAG_S = 2.0
"""A healthy Envoy confirms within this time, with its drain."""
PROBLEM_LAG_S = 10.0


@rule
def lagging_proxies(evidence: Evidence) -> Iterator[Finding]:
    """The running proxies that are behind."""
    return proxies_behind(proxy for proxy in evidence.lagging if proxy.lag_seconds >= NORMAL_LAG_S)


def are_denied(evidence: Evidence, service: str) -> str:
    """Return what can be said of the calls to a service that the intentions deny."""
    if nodes := evidence.unconfirmed_nodes(service):
        return f"should be denied (not confirmed on {join_names(nodes)})"
    return "are denied"


def proxies_behind(proxies: Iterable[ProxyProblem]) -> Iterator[Finding]:
    """Yield a finding for each of these proxies. Those of one node with the same reason are listed as one."""
    groups: dict[tuple[str, Reason], list[ProxyProblem]] = {}
    for proxy in proxies:
        groups.setdefault((proxy.node, proxy.reason), []).append(proxy)
    for (node, reason), members in groups.items():
        ids = [proxy.id for proxy in members]
        severity = DEGRADED if any(proxy.lag_seconds >= PROBLEM_LAG_S for proxy in members) else WARNING
        for service in dict.fromkeys(proxy.service for proxy in members):
            yield PROXY_BEHIND(severity, service=service, node=node, proxies=ids, reason=EXPLANATIONS[reason])
