"""The rules for the failure streaks that proxies report. A sustained streak is a problem, whatever its reason code.

There are two exceptions. Client errors at a gateway or from an application, such as a 404 or a 401, are at most a
note, unless such requests used to succeed. And failures that the traffic counters include are left to their rules.

A client that leaves after the response has started is no failure, because that is how streams end. A caller cannot
tell a sidecar's 4xx from the application's, so the destination's local replies with that source and status supply the
cause. gRPC streams that are cancelled before their headers, and other requests that a gRPC server resets, look like a
hung application.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from msgspec.structs import replace

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import calls as codes
from node.observability.diagnosis.declared import LISTENER, SERVICE, UPSTREAM, needs_of, object_id
from node.observability.diagnosis.evidence import APP_REJECTIONS, Decision, Evidence
from node.observability.diagnosis.findings import STOPPED, Code, Finding
from node.observability.diagnosis.remedies import how_to_allow, location_of, stated_cause, stated_decision
from node.observability.diagnosis.rules import complete_rule, percent, rule
from node.observability.diagnosis.rules.calls import ERRORS_MIN, has_errors, is_blackholed, severity_of, upstreams_of
from node.observability.diagnosis.rules.configuration import external_gateways
from node.observability.diagnosis.rules.enforcement import are_denied
from node.observability.traffic.pairs import Pair
from proxy.message import local_reply
from raftstate.entries.kinds.http_route import HTTP_ROUTE
from raftstate.model.proxy.observations import (
    ABANDONED,
    APP_CLIENT_ERROR,
    APP_REGRESSION,
    CLOSED_EARLY,
    CONNECTION,
    HANDSHAKE,
    INBOUND,
    INGRESS,
    INTERRUPTED,
    NO_REQUEST_SENT,
    OUTBOUND,
    QUEUED,
    RELAYED_CLIENT_ERROR,
    REQUESTS_MAX,
    STALLED,
    UNFINISHED,
    FailureStreak,
)
from raftstate.model.proxy.traffic import GRPC_ERROR, SERVER_ERROR, RefusalKind
from raftstate.model.rows.catalog import KIND_API_GATEWAY, KIND_INGRESS_GATEWAY
from raftstate.model.rows.intention import DENY
from raftstate.model.values.clusters import peer_of, split_qualified_name
from raftstate.model.values.endpoints import endpoint_of, first_segment
from raftstate.model.values.identity import Identity

# Thresholds above which client-caused failures are a problem: count, duration, and share of a listener's calls.
OUTAGE_COUNT = 8
OUTAGE_S = 4.0
OUTAGE_SHARE = 0.9

SAME_FAILURES_S = 6.0
"""A streak is in a pair's counters if they show a failure this close to the streak's end."""
NO_CERTIFICATE = "no-certificate-here"
_JWT_REASONS = (local_reply.JWT_MISSING.code, local_reply.JWT_REJECTED.code)
_TIMEOUTS = (local_reply.UPSTREAM_TIMEOUT.code, local_reply.IDLE_TIMEOUT.code, local_reply.STREAM_TIMEOUT.code)
_AUTHZ_CODES = {
    local_reply.AUTHZ_DENIED.code: codes.AUTHZ_DENIES,
    local_reply.AUTHZ_UNAVAILABLE.code: codes.AUTHZ_UNAVAILABLE,
}
_NOTED = {
    local_reply.HEADER_LIMIT.code: "are rejected by MaxRequestHeadersKB",
    local_reply.IDLE_STREAM.code: "are streams that were closed after a long idle timeout",
}
"""What happens to the calls, for the reason codes that get a note however few calls they affect."""
_UNCERTAIN = {
    STALLED: "keep waiting for a response",
    UNFINISHED: "are abandoned before their response is complete",
    RELAYED_CLIENT_ERROR: "are rejected by the application or its sidecar",
}
"""What happens to the calls, for the reason codes that a client's change of behavior could also explain."""
_NEVER_SCANNERS = ("proxy-protocol", "too-many-connections", "too-many-handshakes", "peer-rejects-us")
"""Handshake failures that are a problem even at a listener that has had no successful traffic."""
Explained = tuple[Code, dict[str, Any]]
"""A code, and the arguments that only it needs."""


@rule
def sustained_failures(evidence: Evidence) -> Iterator[Finding]:
    """The streaks that say more than the counters do."""
    for finding in streak_findings(evidence):
        assert finding.streak is not None
        names_more = finding.code in (
            codes.TIMEOUT,
            codes.AUTH_UNAVAILABLE,
            codes.CLIENT_ERRORS,
            *_AUTHZ_CODES.values(),
        )
        if names_more or not _is_counted(evidence, finding.streak):
            yield finding


def streak_findings(evidence: Evidence) -> Iterator[Finding]:
    """Yield a problem or a note for each sustained streak that is not noise."""

    def kind(item: FailureStreak) -> tuple[object, ...]:
        reason = APP_CLIENT_ERROR if item.reason == APP_REGRESSION else item.reason
        return reason, item.status, item.direction, item.listener, item.source, item.destination

    regressions = {kind(item) for item in evidence.streaks if item.is_regression and item.status}
    for reported in evidence.streaks:
        if not reported.is_regression and kind(reported) in regressions:
            continue  # a part of the regression, recorded before the proxy detected it
        streak = _attributed_to_envoy(evidence, reported)
        is_client_error = streak.direction == INGRESS or streak.reason == APP_CLIENT_ERROR
        if denial := _remote_denial(evidence, streak):
            yield denial
        elif streak.origin == NO_REQUEST_SENT:
            yield from _silent_caller(evidence, streak)
        elif streak.reason in _UNCERTAIN:
            yield codes.CALLS_MAY_FAIL(
                rate=0.0,
                outcome=_UNCERTAIN[streak.reason],
                upstreams=upstreams_of(evidence, streak.destination),
                **_described(evidence, streak),
            )
        elif _is_problem(evidence, streak):
            yield _problem(evidence, streak)
        elif streak.reason in _NOTED or (is_client_error and 2 * streak.count > streak.attempts):
            outcome = _NOTED.get(streak.reason, "are rejected")
            yield codes.CLIENT_ERRORS(outcome=outcome, **_described(evidence, streak))


def _silent_caller(evidence: Evidence, streak: FailureStreak) -> Iterator[Finding]:
    """Describe a caller that only connects, unless its other instances or workers make calls."""
    pairs = (pair for pair in evidence.pairs_from.get(streak.source, ()) if pair.destination == streak.destination)
    if not any(pair.last_call > streak.since + SAME_FAILURES_S for pair in pairs):
        yield codes.NO_REQUEST_SENT(
            streak=streak,
            source=streak.source,
            service=streak.destination,
            declared=_declared_in(evidence, streak.destination),
        )


def _declared_in(evidence: Evidence, service: str) -> str:
    kind, name = evidence.routing.protocol_entry(service)
    return kind and f"; the protocol is set in {kind} {name}"


def _attributed_to_envoy(evidence: Evidence, streak: FailureStreak) -> FailureStreak:
    """Attribute a 403 to the destination's Envoy if it denied calls at that time. Envoy reports no streaks."""
    if (streak.reason, streak.status) == (APP_REGRESSION, 403) and evidence.traffic.uses_envoy(streak.destination):
        for pair in evidence.pairs_from.get(streak.source, ()):
            is_current = pair.last_refusal >= streak.last - SAME_FAILURES_S
            if pair.destination == streak.destination and is_current and pair.refused_by.reason == "denied":
                sample = f"{pair.refused_by.text.rstrip('.')} (from the sidecar of {streak.destination})"
                reason = local_reply.INTENTION_DENIED
                return replace(streak, reason=reason.code, origin=reason.origin, sample=sample, succeeded_before=True)
    return streak


def _remote_denial(evidence: Evidence, streak: FailureStreak) -> Finding | None:
    """Describe calls that a sidecar in another cluster denies. Here, only their caller reports them."""
    source = streak.source
    service = streak.destination
    name, cluster = split_qualified_name(service)
    is_denied = streak.reason == local_reply.INTENTION_DENIED.code
    if not cluster or not (is_denied or streak.refusal_kind == RefusalKind.DENIED):
        return None
    # Datacenters share their intentions, but peers do not.
    row = None if peer_of(cluster) else evidence.policy.decide(Identity(service=source), name, "").intention
    decision = stated_decision(streak.peer_cause or "")
    is_exact = row is not None and (row.source_name, row.destination_name, row.action) == (source, name, DENY)
    if decision is None and is_exact:
        decision = Decision.DENIED_EXACTLY
    return (codes.CALLS_DENIED_BY_RULE if decision else codes.CALLS_DENIED)(
        rate=round(streak.rate, 3),
        streak=streak,
        source=source,
        service=service,
        are_denied=are_denied(evidence, service),
        reason=streak.sample,
        case=how_to_allow(source, service, decision),
    )


def _is_problem(evidence: Evidence, streak: FailureStreak) -> bool:
    is_lasting = streak.count >= OUTAGE_COUNT and streak.last - streak.since >= OUTAGE_S
    is_outage = is_lasting and streak.count >= OUTAGE_SHARE * streak.attempts
    is_unrouted = streak.direction == INGRESS and not streak.destination
    if streak.origin in (local_reply.FAULT, local_reply.RATE_LIMITED):
        return False
    if streak.reason == ABANDONED and (streak.origin == CONNECTION or not streak.is_regression):
        is_stranger = (streak.origin, streak.direction) == (CONNECTION, INGRESS) and not streak.is_regression
        if is_stranger:
            return is_outage
        return (is_lasting and bool(streak.is_unusual)) or streak.count >= OUTAGE_SHARE * streak.attempts
    if streak.reason in _NOTED:
        return streak.is_regression
    if is_unrouted and streak.origin in (HANDSHAKE, local_reply.MALFORMED) and streak.reason != NO_CERTIFICATE:
        return is_outage and (streak.succeeded_before or streak.reason in _NEVER_SCANNERS)  # scanners fail like this
    if streak.is_regression:
        return True
    if streak.direction == OUTBOUND and streak.origin == local_reply.DENIED:
        return False  # the destination's sidecar reports the same requests
    if streak.reason in (SERVER_ERROR, GRPC_ERROR):
        return bool(streak.is_unusual) or streak.count >= ERRORS_MIN * streak.attempts
    if streak.reason == APP_CLIENT_ERROR:  # these never succeeded, so blame the mesh only if there is evidence
        is_suspect = streak.status == 400 or evidence.routing.rewrites_requests(streak.listener, streak.destination)
        is_suspect = is_suspect or _may_be_authz_error(evidence, streak)
        return is_outage and is_suspect and streak.direction == OUTBOUND
    if streak.direction != INGRESS or streak.reason == NO_CERTIFICATE:
        return True
    return streak.origin != local_reply.MALFORMED and not 0 < streak.status < 500


def _may_be_authz_error(evidence: Evidence, streak: FailureStreak) -> bool:
    """Whether the destination's Envoy responds like this when its authorization server fails."""
    statuses = {item.status_on_error for item in evidence.routing.external_authz(streak.destination)}
    return streak.status in statuses and evidence.traffic.uses_envoy(streak.destination)


def _is_counted(evidence: Evidence, streak: FailureStreak) -> bool:
    """Whether the rules for the traffic counters report the same calls. If in doubt, the streak is reported."""
    if streak.origin in (local_reply.MALFORMED, HANDSHAKE) or streak.entry or streak.reason in APP_REJECTIONS:
        return False
    if streak.reason in (QUEUED, local_reply.STREAM_TIMEOUT.code) or (streak.succeeded_before and streak.status):
        return False
    pairs = evidence.pairs_from.get(streak.source, ())
    if streak.destination or streak.status:  # a TCP listener's connections are not counted by route
        pairs = [pair for pair in pairs if pair.destination == streak.destination]
    return any(_counts(pair, streak, evidence.now) for pair in pairs)


def _counts(pair: Pair, streak: FailureStreak, now: float) -> bool:
    since = streak.last - SAME_FAILURES_S
    was_admitted = streak.reason in (ABANDONED, SERVER_ERROR, GRPC_ERROR, STALLED, UNFINISHED)
    if pair.last_refusal >= since and not was_admitted:
        return True
    return pair.last_error >= since and has_errors(pair, now)


def _is_share_known(evidence: Evidence, streak: FailureStreak) -> bool:
    """Whether a streak's attempts are all of the calls.

    They lack those of a proxy without that streak, and Envoy reports only a sample of its successes.
    """
    service = streak.destination if streak.direction == INBOUND else streak.source
    if streak.reason in _UNCERTAIN or evidence.traffic.uses_envoy(service):
        return False
    proxies = evidence.traffic.proxies_of(service)
    has_streak = (any(item.key == streak.key for item in proxy.observed.failures) for proxy in proxies)
    return all(has_streak) if len(proxies) > 1 else bool(proxies)


def _described(evidence: Evidence, streak: FailureStreak) -> dict[str, Any]:
    """Return the arguments that say which calls fail, and show their count, reason and a sample."""
    share = percent(streak.count / max(streak.attempts, 1)) if 100 * streak.count >= streak.attempts else "under 1 %"
    calls = f"calls from {streak.source} to {streak.destination or streak.listener}"
    if streak.direction == INGRESS:
        noun = "calls"
        if streak.origin == HANDSHAKE:
            noun = "connections" if streak.reason in codes.HANDSHAKES_FAIL.cases else "TLS handshakes"
        routing = f", routed to {streak.destination}," if streak.destination else ""
        calls = f"{noun} at listener {streak.listener} of the gateway {streak.source}{routing}"
    status = f"{streak.status} " if streak.status >= 400 else ""  # a gRPC status is in the sample
    return {
        "streak": streak,
        "source": streak.source if streak.destination else "",
        "service": streak.destination or streak.source,
        "calls": f"{share} of the {calls}" if _is_share_known(evidence, streak) else calls,
        "evidence": f"{streak.count} in {streak.last - streak.since:.0f} s ({status}{streak.reason}), such as: "
        + streak.sample,
    }


def _problem(evidence: Evidence, streak: FailureStreak) -> Finding:
    """Describe a streak. Its object is the entry that causes it, or else the place where it occurs."""
    id = object_id(LISTENER if streak.direction == INGRESS else UPSTREAM, streak.source, streak.listener)
    listener = None if streak.destination else evidence.declared.listeners.get(id)
    if streak.entry and streak.entry[0] not in (KIND_API_GATEWAY, "service-defaults"):
        id = object_id(*streak.entry)
    elif streak.direction == INBOUND or (not streak.entry and evidence.traffic.uses_envoy(streak.destination)):
        id = object_id(SERVICE, streak.destination)
    code, args = _explain(evidence, streak)
    return code(
        STOPPED if streak.reason == QUEUED else severity_of(streak.count / max(streak.attempts, 1)),
        rate=round(streak.rate, 3),
        object=id,
        needs=(object_id(*listener.gateway), *listener.needs) if listener else (),
        related=tuple(external_gateways(evidence, streak.destination)),
        upstreams=upstreams_of(evidence, streak.destination),
        **_described(evidence, streak) | args,
    )


def _explain(evidence: Evidence, streak: FailureStreak) -> Explained:
    reason = streak.reason
    destination = streak.destination
    routing = evidence.routing
    is_malformed = streak.origin == local_reply.MALFORMED
    if reason == QUEUED:
        return codes.CIRCUIT_BREAKER, {"limit": f"{streak.sample} (Limits.MaxConnections)"}
    if reason == local_reply.HEADER_LIMIT.code:
        return codes.HEADER_LIMIT, {"kind": KIND_API_GATEWAY, "name": streak.source}
    if reason in _AUTHZ_CODES:
        return _AUTHZ_CODES[reason], {}
    if auth := routing.forward_auth_of(streak):
        return codes.AUTH_UNAVAILABLE, {"service": auth[0], "kind": HTTP_ROUTE.name, "name": auth[1]}
    if streak.entry:
        return _change(evidence, streak)
    if reason in _TIMEOUTS and (timeout := routing.timeout_of(streak)):
        code = codes.STREAM_CUT if reason == local_reply.STREAM_TIMEOUT.code else codes.TIMEOUT
        return code, dict(zip(("kind", "name", "setting"), timeout, strict=True))
    if reason == ABANDONED and destination:
        code = codes.NO_REMOTE_RESPONSE if split_qualified_name(destination)[1] else codes.NO_RESPONSE
        case = Case.BLACKHOLE if is_blackholed(evidence, streak.source, destination) else Case.USUAL
        return code, {"case": location_of(evidence, destination) or case}
    if reason == CLOSED_EARLY and evidence.traffic.uses_envoy(streak.source):
        return codes.NO_RESPONSE, {}  # Envoy does not report which side has ended the connection
    if reason in (CLOSED_EARLY, INTERRUPTED) and destination:
        return codes.CALLS_ABORTED, {}
    if streak.succeeded_before and streak.origin != HANDSHAKE and not is_malformed:
        if reason == local_reply.INTENTION_DENIED.code:
            return codes.INTENTION_REJECTS, {}
        if reason in _JWT_REASONS:
            return codes.JWT_REJECTS, {}
        return codes.FILTER_REJECTS, {"cause": _cause(streak)}
    if reason in APP_REJECTIONS:
        origin = _origin_of_rejection(evidence, destination)
        before = ", although such requests succeeded before" if reason == APP_REGRESSION else ""
        case = Case.BAD_REQUEST if streak.status == 400 else Case.USUAL
        return codes.APP_REJECTS, {"case": case, "origin": origin, "before": before}
    if is_malformed and streak.direction != INGRESS:
        if streak.refusal_kind == RefusalKind.AMBIGUOUS_PATH:
            return codes.NOT_HTTP, {"declared": ", because their paths are ambiguous", "case": Case.AMBIGUOUS_PATH}
        code = codes.UNEXPECTED_TLS if reason == local_reply.UNEXPECTED_TLS.code else codes.NOT_HTTP
        return code, {"declared": _declared_in(evidence, destination)}
    if is_malformed and destination:
        return codes.NOT_FORWARDABLE, {}
    if is_malformed or streak.origin == HANDSHAKE:
        return codes.HANDSHAKES_FAIL, {"case": Case.of(reason)}
    if destination:
        remedy = stated_cause(streak.source, destination, streak.refusal_kind or "", streak.peer_cause or "")
        return codes.CALLS_FAIL, {"case": remedy}
    return codes.UNROUTED_CALLS_FAIL, {}


def _origin_of_rejection(evidence: Evidence, service: str) -> str:
    """Name what may have rejected a request. Envoy does not report the replies that it generates."""
    if not evidence.traffic.uses_envoy(service):
        return "the application"
    servers = (item.description for item in evidence.routing.external_authz(service))
    return " or ".join((*servers, "the application or its Envoy sidecar"))


def _cause(streak: FailureStreak) -> str:
    if streak.origin == local_reply.MALFORMED:
        return "protocol"
    if streak.reason in _JWT_REASONS:
        return "token"
    return "errors" if streak.reason == ABANDONED else "denied"


def _change(evidence: Evidence, streak: FailureStreak) -> Explained:
    """Explain requests that succeeded until an entry changed."""
    kind = streak.entry[0]
    name = streak.entry[-1]
    if kind == "service-defaults":
        kind, source = evidence.routing.protocol_entry(name)
        return codes.PROTOCOL_CHANGED, {
            "case": Case.USUAL if kind else Case.DELETED,
            "changed": name,
            "kind": kind,
            "name": source,
        }
    is_routing = kind == HTTP_ROUTE.name and streak.origin in (local_reply.APP, local_reply.NO_ROUTE.origin)
    cause = "route" if is_routing else _cause(streak)
    change = "changed"
    if kind == "jwt-provider":
        cause = "token"
        change = "or its keys changed"
    elif (KIND_INGRESS_GATEWAY, streak.source) in evidence.entries and kind in (HTTP_ROUTE.name, KIND_API_GATEWAY):
        kind = KIND_INGRESS_GATEWAY
        name = streak.source  # its routes are not entries
    args = {"cause": cause, "kind": kind, "name": name, "change": change}
    if (kind, name) not in evidence.entries:
        args |= {"case": Case.DELETED, "change": "was deleted"}
    return codes.ENTRY_CHANGED, args


def server_errors(streaks: Iterable[FailureStreak]) -> list[FailureStreak]:
    """Return the streaks of 5xx responses at gateways, except for injected faults and malformed requests."""
    at_gateways = (item for item in streaks if item.direction == INGRESS and item.status >= 500)
    return [item for item in at_gateways if item.origin not in (local_reply.FAULT, local_reply.MALFORMED)]


@complete_rule
def route_errors(evidence: Evidence) -> Iterator[Finding]:
    """The routes whose requests keep failing, even if most other requests to their services succeed.

    The rates cover the last ten seconds, so a route counts only while its listener has a sustained streak.
    """
    services: dict[tuple[str, str], list[str]] = {}
    for streak in server_errors(evidence.streaks):
        auth = evidence.routing.forward_auth_of(streak) or ()
        services.setdefault((streak.source, streak.listener), []).extend((streak.destination, *auth[:1]))
    for gateway, rows in evidence.route_traffic.items():
        for row in rows:
            share = min(1.0, row.errors_per_s / (row.calls_per_s or float("inf")))
            key = (HTTP_ROUTE.name, row.route)
            if share >= ERRORS_MIN and (gateway, row.listener) in services and key in evidence.entries:
                yield codes.ROUTE_ERRORS(
                    severity_of(share),
                    service=gateway,
                    object=object_id(*key),
                    related=tuple(services[gateway, row.listener]),
                    needs=needs_of(key[0], evidence.entries[key]),
                    share=percent(share),
                    route=row.route,
                    listener=row.listener,
                )


def concerns(streak: FailureStreak, method: str, target: str) -> bool:
    """Whether a streak may include this request.

    The application's rejections are compared by method and endpoint, and other failures by first path segment.
    """
    segments = {first_segment(path) for _, path in streak.requests}
    if not 0 < len(segments) < REQUESTS_MAX:
        return True
    if len(streak.requests) < REQUESTS_MAX:
        if streak.reason in APP_REJECTIONS and not streak.entry:
            is_grpc = streak.status < 400
            paths = (path for failing, path in streak.requests if is_grpc or failing == method)
            return endpoint_of(target) in map(endpoint_of, paths)
        if method != "OPTIONS" and all(failing == "OPTIONS" for failing, _ in streak.requests):
            return False
    return first_segment(target) in segments
