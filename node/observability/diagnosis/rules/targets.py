"""The rules for calls that never reach the mesh: failed lookups, and failed connections that leave it."""

import re
from collections.abc import Iterator

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import calls as codes
from node.observability.diagnosis.catalog.instances import CALLER_WITHOUT_SIDECAR, POD_DIALED_DIRECTLY
from node.observability.diagnosis.evidence import SUSTAINED_COUNT, Evidence, is_sustained
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules import rule, suggestion
from raftstate.entries.transparent import transparent_proxy_of
from raftstate.model.proxy import observations
from raftstate.model.proxy.rejected_callers import merged_rejections
from raftstate.model.values.address import host_port
from raftstate.model.values.pods import NAMESPACE_META, POD_META

_SERVICE_LABEL = re.compile(r"([^.]+)\.(?:service|virtual|connect)\.")
_POD_HOSTNAME = re.compile(r"([^.]+)\.[^.]+\.([^.]+)\.svc(?:\.|$)")
_CODES = {
    observations.UNKNOWN_MESH_NAME: codes.MESH_NAME_UNKNOWN,
    observations.UNKNOWN_NAME: codes.NAME_UNKNOWN,
    observations.LOOKUP_FAILED: codes.LOOKUP_FAILED,
    observations.EGRESS_FAILED: codes.EGRESS_FAILED,
}


@rule
def failing_targets(evidence: Evidence) -> Iterator[Finding]:
    """The names that a transparent app cannot resolve, and the addresses outside the mesh that it cannot reach."""
    undeclared = {(source, host_port(item.host, item.port)) for source, item in evidence.dialed_ports if item.refused}
    for source, streaks in evidence.failing_targets.items():
        for streak in streaks:
            if (code := _CODES.get(streak.reason)) is None or (source, streak.destination) in undeclared:
                continue
            match = _SERVICE_LABEL.search(streak.destination) if code is codes.MESH_NAME_UNKNOWN else None
            name = match[1] if match else ""
            case = Case.REGISTERED if name in evidence.services else Case.USUAL
            if code is codes.LOOKUP_FAILED and _runs_in_kubernetes(evidence, source):
                case = Case.KUBERNETES
            yield code(
                case=case,
                # Apps look up optional names all the time, so those do not explain other failures.
                rate=None if code is codes.NAME_UNKNOWN else streak.rate,
                source=source,
                related=(streak.destination, name),
                target=streak.destination,
                error=streak.sample,
                name=name,
                suggestion=name and suggestion(name, evidence.services),
            )


@rule
def dialed_pods(evidence: Evidence) -> Iterator[Finding]:
    """The injected pods that apps dial outside the mesh, by their address or their name in a headless Service."""
    pods: dict[tuple[str, int], tuple[str, str]] = {}
    for pod in evidence.dialed_pods:
        keys = ("service-defaults", pod.service), ("proxy-defaults", "global")
        is_direct = any(transparent_proxy_of(evidence.entries.get(key)).dialed_directly for key in keys)
        if not is_direct and not any(proxy.plaintext for proxy in evidence.traffic.proxies_of(pod.service)):
            name = f"{pod.meta.get(NAMESPACE_META)}/{pod.meta.get(POD_META)}"
            for host in (pod.address, name):
                pods[host, pod.port] = pod.service, f"pod {name}"
    dialed: dict[tuple[str, str], dict[str, str]] = {}
    for row in evidence.recent_egress:
        match = _POD_HOSTNAME.match(row.host)
        if found := pods.get((f"{match[2]}/{match[1]}" if match else row.host, row.port)):
            dialed.setdefault((row.source, found[0]), {})[host_port(row.host, row.port)] = found[1]
    for (source, service), targets in dialed.items():
        yield POD_DIALED_DIRECTLY(
            source=source, service=service, targets=sorted(targets), pods=sorted(set(targets.values()))
        )


@rule
def rejected_callers(evidence: Evidence) -> Iterator[Finding]:
    """The callers that dial an app without mTLS. A stray connection from an unknown address is no finding."""
    for service, proxies in evidence.traffic.by_service.items():
        by_port: dict[int, list[str]] = {}
        for caller in merged_rejections(caller for proxy in proxies for caller in proxy.observed.rejected_callers):
            if caller.pod or caller.connections >= SUSTAINED_COUNT:
                by_port.setdefault(caller.port, []).append(f"pod {caller.pod}" if caller.pod else caller.address)
        for port, callers in sorted(by_port.items()):
            case = Case.KUBERNETES if _runs_in_kubernetes(evidence, service) else Case.USUAL
            yield CALLER_WITHOUT_SIDECAR(case=case, service=service, port=port, callers=sorted(callers))


def _runs_in_kubernetes(evidence: Evidence, service: str) -> bool:
    return any(map(evidence.is_kubernetes_node, evidence.nodes_of(service)))


@rule
def dropped_datagrams(evidence: Evidence) -> Iterator[Finding]:
    """The destinations to which a transparent app keeps sending UDP datagrams in vain."""
    for source, streaks in evidence.failing_targets.items():
        for streak in streaks:
            if streak.reason == observations.UDP_DROPPED:
                case = Case.LOCAL if streak.sample else Case.USUAL
                yield codes.UDP_DROPPED(case=case, source=source, target=streak.destination, flag=streak.sample)


@rule
def denied_lookups(evidence: Evidence) -> Iterator[Finding]:
    """The DNS lookups whose answers ACLs hide, by agent."""
    grouped: dict[tuple[str, str], list[observations.FailureStreak]] = {}
    for row in evidence.traffic.denied_lookups:
        if is_sustained(row.streak):
            grouped.setdefault((row.node, row.streak.reason), []).append(row.streak)
    for (node, reason), streaks in grouped.items():
        code = codes.DNS_TOKEN_MISSING if reason == observations.NO_DNS_TOKEN else codes.DNS_LOOKUP_DENIED
        rules = " ".join(sorted({streak.sample for streak in streaks}))
        yield code(node=node, targets=sorted(streak.destination for streak in streaks), rules=rules)
