"""Where failing calls end: at which port, and at which hop between the caller and the application. Pure."""

from collections.abc import Iterable

from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import FailingCalls, Finding, Hop
from node.observability.traffic.pairs import Pair
from proxy.message import local_reply
from raftstate.model.proxy.observations import APP_CLIENT_ERROR, HANDSHAKE, INBOUND, QUEUED, FailureStreak
from raftstate.model.proxy.traffic import CONNECT_FAILED

CALLS_MAX = 20
SAME_CALLS_S = 6.0
"""The counters describe a streak's calls if they have changed this close to its end."""
_APP_ORIGINS = (local_reply.APP, local_reply.ABORTED, local_reply.APP_DOWN, local_reply.TIMEOUT)
"""At the destination's sidecar, these mean that the request was meant to reach the application."""
_LOCAL_ORIGINS = (
    HANDSHAKE,
    local_reply.MALFORMED,
    local_reply.LIMITED,
    local_reply.OVERLOADED,
    local_reply.DENIED,
    local_reply.RATE_LIMITED,
    local_reply.FAULT,
    local_reply.NO_ROUTE.origin,
    local_reply.CORS_DENIED.origin,
)
"""At the caller's proxy, these mean that it has rejected the call."""


def failing_calls(evidence: Evidence, findings: Iterable[Finding]) -> tuple[FailingCalls, ...]:
    """Return the calls that fail according to these findings: one row for each caller, service and port."""
    hops: dict[tuple[str, str, str], Hop] = {}
    for finding in findings:
        for source, service in finding.failing:
            for port, hop in _ends(evidence, finding, source, service):
                hops.setdefault((source, service, port or _default_port(evidence, service)), hop)
    return tuple(FailingCalls(*calls, hop) for calls, hop in sorted(hops.items())[:CALLS_MAX])


def _ends(evidence: Evidence, finding: Finding, source: str, service: str) -> list[tuple[str, Hop]]:
    """Return the ports of a pair's failing calls, each with its hop. The default port may have no name."""
    if not (source and service):
        return []
    pair = next((item for item in evidence.pairs_from.get(source, ()) if item.destination == service), None)
    if pair is not None and finding.cause == "denied" and finding.streak is None:
        return [(pair.refusal_cause.port or "", Hop.DESTINATION_PROXY)]
    streaks = evidence.streaks_between.get((source, service), ())
    if finding.streak is None or finding.streak.reason != APP_CLIENT_ERROR:
        streaks = [item for item in streaks if item.reason != APP_CLIENT_ERROR]  # usually correct responses
    # The destination's sidecar knows more about the hop, but counts the requests to all HTTP ports together.
    inbound = [item for item in streaks if item.direction == INBOUND]
    with_port = [item for item in streaks if item.direction != INBOUND or item.port] or inbound
    ends = []
    for streak in with_port:
        furthest = next((item for item in inbound if item.status == streak.status), streak)
        ends.append((streak.port or "", _hop(evidence, furthest, pair)))
    return ends


def _hop(evidence: Evidence, streak: FailureStreak, pair: Pair | None) -> Hop:
    if streak.direction == INBOUND:
        return Hop.APPLICATION if streak.origin in _APP_ORIGINS else Hop.DESTINATION_PROXY
    if streak.reason == local_reply.INTENTION_DENIED.code:
        return Hop.DESTINATION_PROXY
    if streak.origin in _LOCAL_ORIGINS or streak.reason == QUEUED:
        return Hop.CALLER_PROXY
    since = streak.last - SAME_CALLS_S
    if pair is not None and pair.failure_reason == CONNECT_FAILED and pair.last_error >= since:
        return Hop.APPLICATION
    if pair is not None and pair.last_refusal >= since:
        return Hop.DESTINATION_PROXY if pair.refused_by.reason == "denied" else Hop.CALLER_PROXY
    if streak.reason == local_reply.UPSTREAM_UNAVAILABLE.code:
        return Hop.CALLER_PROXY
    is_counted = evidence.traffic.proxies_of(streak.destination) and not evidence.traffic.uses_envoy(
        streak.destination
    )
    has_arrived = streak.origin == local_reply.APP or (pair is not None and pair.last_call >= since)
    return Hop.APPLICATION if is_counted and has_arrived else Hop.UPSTREAM


def _default_port(evidence: Evidence, service: str) -> str:
    """Return the name of a service's default port, or else its number; empty if the instances differ."""
    proxies = (proxy for proxy in evidence.traffic.proxies_of(service) if proxy.dependencies is not None)
    ports = {proxy.needs.default_port or str(proxy.needs.app_port or "") for proxy in proxies}
    return ports.pop() if len(ports) == 1 else ""
