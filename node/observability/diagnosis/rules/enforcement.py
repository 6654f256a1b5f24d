"""Rules about proxies that have not applied what is stored.

``lictor why`` names a proxy that is behind, instead of saying that the calls are denied. If a proxy is hidden from
the token or cannot confirm, or the leader does not respond, ``why`` adds that the denial is not verified.
``lictor status`` warns of a proxy that has been behind for 2 s. After 10 s, ``status -check`` and ``lictor check``
fail. It only warns of a proxy from which no server has a report, because that proxy may be current.
"""

from collections.abc import Iterable, Iterator

from node.backend.protocol.enforcement_rpcs import ProxyProblem
from node.observability.diagnosis.catalog.cluster import NOT_VERIFIED
from node.observability.diagnosis.catalog.enforcement import PROXY_BEHIND
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import DEGRADED, WARNING, Finding
from node.observability.diagnosis.rules import rule
from node.observability.enforcement_wording import explanation_of
from raftstate.model.values.wording import join_names

NORMAL_LAG_S = 2.0
"""A healthy Envoy confirms within this time, with its drain."""
PROBLEM_LAG_S = 10.0


@rule
def lagging_proxies(evidence: Evidence) -> Iterator[Finding]:
    """The running proxies that are behind."""
    return proxies_behind(proxy for proxy in evidence.lagging if proxy.lag_seconds >= NORMAL_LAG_S)


@rule
def unknown_lag(evidence: Evidence) -> Iterator[Finding]:
    """The leader has not said which proxies are behind."""
    if error := evidence.lag_error:
        yield NOT_VERIFIED(reason=f"cannot tell whether the proxies enforce the current intentions: {error}")


def are_denied(evidence: Evidence, service: str) -> str:
    """Return what can be said of the calls to a service that the intentions deny."""
    if nodes := evidence.unconfirmed_nodes(service):
        return f"should be denied (not confirmed on {join_names(nodes)})"
    return "should be denied (not confirmed)" if evidence.is_unconfirmed(service) else "are denied"


def proxies_behind(proxies: Iterable[ProxyProblem]) -> Iterator[Finding]:
    """Yield a finding for each of these proxies. Those of one node with the same reason are listed as one."""
    groups: dict[tuple[str, str], list[ProxyProblem]] = {}
    for proxy in proxies:
        groups.setdefault((proxy.node, explanation_of(proxy)), []).append(proxy)
    for (node, text), members in groups.items():
        ids = [proxy.id for proxy in members]
        # Reports are also missing for a while after their server has stopped, so that is only a warning.
        lags_s = [proxy.lag_seconds for proxy in members if proxy.has_report]
        severity = DEGRADED if max(lags_s, default=0.0) >= PROBLEM_LAG_S else WARNING
        enforced = "enforced" if lags_s else "known to be enforced"
        for service in dict.fromkeys(proxy.service for proxy in members):
            yield PROXY_BEHIND(severity, service=service, node=node, proxies=ids, enforced=enforced, reason=text)
