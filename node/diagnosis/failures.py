"""Classifies the failure streaks that proxies report. A sustained streak is a problem, whatever its reason code.

There are two exceptions. Client errors at a gateway or from an application, such as a 404 or a 401, produce at most a
note, unless such requests used to succeed. And a failure that the traffic counters for its source and destination
already explain is not listed twice.
"""

from __future__ import annotations

import shlex
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from msgspec.structs import replace

from node.diagnosis.evidence import ProxyState
from node.diagnosis.instance_status import remote_app_remedy
from node.diagnosis.objects import LISTENER, SERVICE, UPSTREAM, object_id
from node.diagnosis.problems import DEGRADED, ERRORS_MIN, FAILING_ERROR_RATE, STOPPED, Problem, protocol_entry
from node.diagnosis.references import read_command
from node.diagnosis.remedies import WhyRemedy, join_remedies, why_remedy
from node.diagnosis.routing import rewrites_requests
from node.diagnosis.settings import forward_auth_of, timeout_of
from node.diagnosis.why import overflow_reason
from node.traffic.older import Entries
from node.traffic.pairs import is_noise, refusals_per_s
from proxy.message import local_reply
from raftstate.model.catalog import KIND_API_GATEWAY, KIND_INGRESS_GATEWAY
from raftstate.model.endpoints import endpoint_of, first_segment
from raftstate.model.observations import (
    ABANDONED,
    APP_CLIENT_ERROR,
    APP_REGRESSION,
    CONNECTION,
    HANDSHAKE,
    INBOUND,
    INGRESS,
    OUTBOUND,
    QUEUED,
    REGRESSION_S,
    REQUESTS_MAX,
    FailureStreak,
)
from raftstate.model.traffic import SERVER_ERROR

SUSTAINED_COUNT, SUSTAINED_S = 3, 2.0
"""A streak is sustained once it has at least this many failures and has lasted at least this long."""
OUTAGE_COUNT, OUTAGE_S, OUTAGE_SHARE = 8, 4.0, 0.9
"""Thresholds above which client-caused failures are a problem: count, duration, and share of a listener's calls."""
SAME_FAILURES_S = 6.0
"""A streak counts as already reported if the pair's counters show a failure this close to the streak's end."""
IF_INTENDED = f"if the change is intended, this is reported for at most {REGRESSION_S / 60:.0f} minutes"
NO_CERTIFICATE = "no-certificate-here"
_DELIBERATE = (local_reply.FAULT, local_reply.RATE_LIMITED)
_REJECTIONS = (APP_CLIENT_ERROR, APP_REGRESSION)
_JWT_REASONS = (local_reply.JWT_MISSING.code, local_reply.JWT_REJECTED.code)
_TIMEOUTS = (local_reply.UPSTREAM_TIMEOUT.code, local_reply.IDLE_TIMEOUT.code, local_reply.STREAM_TIMEOUT.code)
_NOTED = {
    local_reply.HEADER_LIMIT.code: "are rejected by MaxRequestHeadersKB",
    local_reply.IDLE_STREAM.code: "are streams that were closed after a long idle timeout",
}
"""What happens to the calls, for the reason codes that get a note however few calls they affect."""
_OVERLOADED = "find the clients that hold the connections, or run more instances of the gateway"
_DROP_REMEDIES = {
    "proxy-protocol": "enable the PROXY protocol at the load balancer, or review the listener's ProxyProtocol and"
    " TrustedProxies",
    "unknown-sni": "check that clients send an SNI that matches the Hostname of a listener on this port",
    "too-many-connections": _OVERLOADED,
    "too-many-handshakes": _OVERLOADED,
}
"""Remedies for connections that a gateway closes before any TLS handshake, by reason code."""
_NEVER_SCANNERS = ("proxy-protocol", "too-many-connections", "too-many-handshakes", "peer-rejects-us")
"""Handshake failures that are a problem even at a listener that has had no successful traffic."""


@dataclass(frozen=True)
class Failure:
    """A sustained failure."""

    streak: FailureStreak
    problem: Problem
    subject: str
    """The ID of the entry that causes the failure, or else of the listener, upstream or service where it occurs."""
    is_counted: bool
    """Whether the traffic counters for its source and destination include it."""


def sustained_streaks(proxies: Iterable[ProxyState]) -> list[FailureStreak]:
    """Return the sustained streaks, each summed over the instances of its proxy, largest first."""
    merged: dict[tuple[object, ...], FailureStreak] = {}
    for proxy in proxies:
        for item in proxy.observations.failures if proxy.observations is not None else ():
            key = item.key
            merged[key] = item.merge(merged[key]) if key in merged else item
    local_replies: dict[tuple[str, str, int], list[FailureStreak]] = {}
    for item in merged.values():
        if item.direction == INBOUND and item.origin != local_reply.APP:
            local_replies.setdefault((item.source, item.destination, item.status), []).append(item)
    streaks = (
        _attributed(item, local_replies.get((item.source, item.destination, item.status), ()))
        for item in merged.values()
        if item.count >= SUSTAINED_COUNT and item.last - item.since >= SUSTAINED_S
    )
    return sorted(streaks, key=lambda item: (-item.count, item.reason))


def _attributed(streak: FailureStreak, local_replies: Sequence[FailureStreak]) -> FailureStreak:
    """Attribute a 4xx to the destination's sidecar if it produced it. To the caller, it looks like the app's."""
    if streak.reason not in _REJECTIONS or 2 * sum(item.count for item in local_replies) < min(streak.count, 8):
        return streak
    reply = max(local_replies, key=lambda item: item.count)
    return replace(
        streak,
        reason=reply.reason,
        origin=reply.origin,
        sample=f"{reply.sample} (from the sidecar of {streak.destination})",
        entry=reply.entry or streak.entry,
        succeeded_before=streak.is_regression,
    )


def failures(
    streaks: Sequence[FailureStreak],
    pairs: Sequence[Mapping[str, Any]],
    entries: Entries,
    now: float,
    envoy_services: Container[str] = (),
) -> Iterator[Failure]:
    """Yield the sustained streaks that are not noise."""
    by_pair = {
        (pair["Source"], pair["Destination"]): pair
        for pair in pairs
        if refusals_per_s(pair) or not is_noise(pair, now)
    }
    queued = {(item.source, item.destination) for item in streaks if item.reason == QUEUED}
    for streak in _distinct(streaks):
        if streak.reason == ABANDONED and (streak.source, streak.destination) in queued:
            continue  # the clients gave up in the queue
        uses_envoy = streak.destination in envoy_services
        if uses_envoy and (pair := by_pair.get((streak.source, streak.destination))) is not None:
            streak = _attributed_to_envoy(streak, pair)
        if _is_problem(streak, entries):
            problem = _problem(streak, entries, uses_envoy)
            yield Failure(streak, problem, _subject(streak), _is_counted(streak, by_pair))


def _attributed_to_envoy(streak: FailureStreak, pair: Mapping[str, Any]) -> FailureStreak:
    """Attribute a 403 to the destination's Envoy if it denied calls at that time. Envoy reports no streaks."""
    if (streak.reason, streak.status) != (APP_REGRESSION, 403) or not pair["LastRefusal"]:
        return streak
    is_current = datetime.fromisoformat(pair["LastRefusal"]).timestamp() >= streak.last - SAME_FAILURES_S
    if not is_current or pair["RefusedBy"]["Reason"] != "denied":
        return streak
    return replace(
        streak,
        reason=local_reply.INTENTION_DENIED.code,
        origin=local_reply.DENIED,
        sample=f"{pair['RefusedBy']['Text'].rstrip('.')} (from the sidecar of {streak.destination})",
        succeeded_before=True,
    )


def notes(streaks: Sequence[FailureStreak], entries: Entries) -> Iterator[str]:
    """Yield a note for each listener or upstream whose clients mostly get client errors, or reach a limit."""
    for streak in _distinct(streaks):
        is_client_error = streak.direction == INGRESS or streak.reason == APP_CLIENT_ERROR
        is_notable = streak.reason in _NOTED or (is_client_error and 2 * streak.count > streak.attempts)
        if is_notable and not _is_problem(streak, entries):
            outcome = _NOTED.get(streak.reason, "are rejected")
            yield f"{_where(streak)} {outcome}, which may be harmless: {_evidence(streak)}"


def _distinct(streaks: Sequence[FailureStreak]) -> Iterator[FailureStreak]:
    """Omit client errors that are part of a regression, but were recorded before the proxy detected it."""

    def kind(item: FailureStreak) -> tuple[object, ...]:
        reason = APP_CLIENT_ERROR if item.reason == APP_REGRESSION else item.reason
        return reason, item.status, item.direction, item.listener, item.source, item.destination

    regressions = {kind(item) for item in streaks if item.is_regression and item.status}
    return (item for item in streaks if item.is_regression or kind(item) not in regressions)


def _is_problem(streak: FailureStreak, entries: Entries) -> bool:
    is_lasting = streak.count >= OUTAGE_COUNT and streak.last - streak.since >= OUTAGE_S
    is_outage = is_lasting and streak.count >= OUTAGE_SHARE * streak.attempts
    if streak.origin in _DELIBERATE:
        return False
    if streak.reason == ABANDONED and (streak.origin == CONNECTION or not streak.is_regression):
        is_stranger = (streak.origin, streak.direction) == (CONNECTION, INGRESS) and not streak.is_regression
        return is_outage if is_stranger else streak.count >= OUTAGE_SHARE * streak.attempts
    if streak.reason in _NOTED:
        return streak.is_regression
    if _is_before_routing(streak) and streak.reason != NO_CERTIFICATE:
        return is_outage and (streak.succeeded_before or streak.reason in _NEVER_SCANNERS)
    if streak.is_regression:
        return True
    if streak.direction == OUTBOUND and streak.origin == local_reply.DENIED:
        return False  # the destination's sidecar reports the same requests
    if streak.reason == SERVER_ERROR:
        return streak.count >= ERRORS_MIN * streak.attempts
    if streak.reason == APP_CLIENT_ERROR:  # these never succeeded, so blame the mesh only if there is evidence
        is_suspect = streak.status == 400 or rewrites_requests(entries, streak.listener, streak.destination)
        return is_outage and is_suspect and streak.direction == OUTBOUND
    if streak.direction != INGRESS or streak.reason == NO_CERTIFICATE:
        return True
    return streak.origin != local_reply.MALFORMED and not 0 < streak.status < 500


def _is_before_routing(streak: FailureStreak) -> bool:
    """Whether a gateway's clients fail before they have sent a valid request, as scanners do."""
    is_unrouted = streak.direction == INGRESS and not streak.destination
    return is_unrouted and streak.origin in (HANDSHAKE, local_reply.MALFORMED)


def _is_counted(streak: FailureStreak, pairs: Mapping[tuple[str, str], Mapping[str, Any]]) -> bool:
    if streak.origin == local_reply.MALFORMED or streak.entry or streak.reason in _REJECTIONS:
        return False
    if streak.reason in (QUEUED, local_reply.STREAM_TIMEOUT.code) or (streak.succeeded_before and streak.status):
        return False
    if streak.destination:
        rows = [pairs[key] for key in [(streak.source, streak.destination)] if key in pairs]
    else:  # a TCP listener's connections are not counted by route
        rows = [row for (source, _), row in pairs.items() if source == streak.source and not streak.status]
    times = (row[name] for row in rows for name in ("LastError", "LastRefusal") if row[name])
    return streak.origin != HANDSHAKE and any(
        datetime.fromisoformat(time).timestamp() >= streak.last - SAME_FAILURES_S for time in times
    )


def _subject(streak: FailureStreak) -> str:
    if streak.entry and streak.entry[0] not in (KIND_API_GATEWAY, "service-defaults"):
        return object_id(*streak.entry)
    if streak.direction == INBOUND:
        return object_id(SERVICE, streak.destination)
    return object_id(LISTENER if streak.direction == INGRESS else UPSTREAM, streak.source, streak.listener)


def _where(streak: FailureStreak) -> str:
    """Describe the calls that fail: their percentage, and their source and destination or their listener."""
    share = (
        f"{100 * streak.count / max(streak.attempts, 1):.0f} %"
        if 100 * streak.count >= streak.attempts
        else "under 1 %"
    )
    if streak.direction != INGRESS:
        return f"{share} of the calls from {streak.source} to {streak.destination or streak.listener}"
    calls = "TLS handshakes" if streak.origin == HANDSHAKE else "calls"
    if streak.origin == HANDSHAKE and streak.reason in _DROP_REMEDIES:
        calls = "connections"
    routing = f", routed to {streak.destination}," if streak.destination else ""
    return f"{share} of the {calls} at listener {streak.listener} of the gateway {streak.source}{routing}"


def _evidence(streak: FailureStreak) -> str:
    """Describe a streak's count, duration and reason, with a sample failure."""
    status = f"{streak.status} " if streak.status >= 400 else ""  # a gRPC status is in the sample
    return f"{streak.count} in {streak.last - streak.since:.0f} s ({status}{streak.reason}), such as: {streak.sample}"


def _problem(streak: FailureStreak, entries: Entries, uses_envoy: bool) -> Problem:
    if streak.reason == QUEUED:
        breaker = overflow_reason(streak.source, streak.destination, f"{streak.sample} (Limits.MaxConnections)")
        return Problem(
            breaker.cause, STOPPED, breaker.text, breaker.remedy, streak.destination, callers=(streak.source,)
        )
    cause, outcome, remedy = _explanation(streak, entries, uses_envoy)
    level = STOPPED if streak.count >= FAILING_ERROR_RATE * streak.attempts else DEGRADED
    rate = round(streak.count / max(streak.last - streak.since, 1.0), 3)
    callers = (streak.source,) if streak.destination else ()
    text = f"{_where(streak)} {outcome}: {_evidence(streak)}"
    service = streak.destination or streak.source
    if (auth := forward_auth_of(streak, entries)) is not None:
        route, service = auth
        cause = "errors"
        remedy = (
            f"check the log of the authentication service {service}, which may be hung or slow; to review "
            f"ForwardAuth: {read_command('http-route', route)}"
        )
    return Problem(cause, level, text, remedy, service, callers=callers, failing_per_second=rate)


def _explanation(streak: FailureStreak, entries: Entries, uses_envoy: bool) -> tuple[str, str, str]:
    """Return the cause, a phrase for what happens to the calls, and the remedy."""
    if streak.reason == local_reply.HEADER_LIMIT.code:
        remedy = f"raise the limit, or send smaller headers: {read_command(KIND_API_GATEWAY, streak.source)}"
        return "limited", f"exceed the listener's MaxRequestHeadersKB in {KIND_API_GATEWAY} {streak.source}", remedy
    if streak.entry:
        return _regression(streak, entries)
    if streak.reason in _TIMEOUTS and (timeout := timeout_of(streak, entries)) is not None:
        kind, name, setting = timeout
        if streak.reason == local_reply.STREAM_TIMEOUT.code:
            remedy = f"raise the timeout, which also applies to streamed responses: {read_command(kind, name)}"
            return "timeout", f"are cut during their response by a timeout ({setting} in {kind} {name})", remedy
        remedy = f"find out why {streak.destination} is slow, or raise the timeout: {read_command(kind, name)}"
        return "timeout", f"exceed a timeout ({setting} in {kind} {name})", remedy
    if streak.reason == ABANDONED and (remote := remote_app_remedy(streak.destination)):
        command = why_remedy(streak.source, streak.destination)
        return "errors", "get no response", join_remedies(remote, command, "to test the path between the clusters: ")
    if streak.reason == ABANDONED and streak.destination:
        causes = f"{streak.destination} or its sidecar may be hung or stopped, or a firewall may block a port"
        return "errors", "get no response", f"{causes}: check their logs and the firewall, or restart them"
    if streak.succeeded_before and streak.origin not in (HANDSHAKE, local_reply.MALFORMED):
        return _rejection(streak)
    if streak.reason in _REJECTIONS:
        hint = "; a port that expects TLS responds to plain HTTP with 400" if streak.status == 400 else ""
        before = ", although such requests succeeded before" if streak.reason == APP_REGRESSION else ""
        origin = "the application or its Envoy sidecar" if uses_envoy else "the application"
        return "errors", f"are rejected by {origin}{before}", f"check the log of {streak.destination}{hint}"
    if streak.origin == local_reply.MALFORMED and streak.direction != INGRESS:
        kind, name = protocol_entry(streak.destination, entries)
        suffix = f"; the protocol is set in {kind} {name}" if kind else ""
        remedy = (
            f'if {streak.destination} does not speak HTTP, set Protocol = "tcp" in a service-defaults entry for it'
        )
        return "protocol", f"are not valid HTTP{suffix}", remedy
    if streak.origin == local_reply.MALFORMED and streak.destination:
        remedy = f"review the route's service and filters, and the protocol of {streak.destination}"
        return "protocol", "are rejected, although such requests succeeded before", remedy
    if streak.origin in (HANDSHAKE, local_reply.MALFORMED):
        remedy = "check that the listener's Protocol, ProxyProtocol, TLS and certificates are what its clients expect"
        return "protocol", "fail", _DROP_REMEDIES.get(streak.reason, remedy)
    if streak.destination:
        return "failures", "fail", why_remedy(streak.source, streak.destination)
    return "failures", "fail", f"check the log of {streak.source}"


def _rejection_cause(streak: FailureStreak) -> str:
    if streak.origin == local_reply.MALFORMED:
        return "protocol"
    return "token" if streak.reason in _JWT_REASONS else "errors" if streak.reason == ABANDONED else "denied"


def _rejection(streak: FailureStreak) -> tuple[str, str, str]:
    """Explain requests that used to succeed, and that a gateway or the destination's sidecar now rejects."""
    intentions = f"lictor intentions match {shlex.quote(streak.destination)}"
    if streak.reason == local_reply.INTENTION_DENIED.code:
        remedy = f"to allow these calls, add a permission to the intention that applies: {intentions}"
    elif streak.reason in _JWT_REASONS:
        remedy = f"send a valid JWT, or review the JWT requirements of the route and the intentions: {intentions}"
    else:
        remedy = join_remedies(
            "review the filters of the listener and the route", WhyRemedy("`lictor why URL` lists them")
        )
    return _rejection_cause(streak), "are rejected by a proxy, although such requests succeeded before", remedy


def _regression(streak: FailureStreak, entries: Entries) -> tuple[str, str, str]:
    """Explain requests that succeeded until an entry changed."""
    kind, name = streak.entry[0], streak.entry[-1]
    if kind == "service-defaults":
        source = protocol_entry(name, entries)
        review = f". To review it: {read_command(*source)}" if source[0] else ""
        remedy = (
            f"restore the previous Protocol in {' '.join(source if source[0] else (kind, name))}, or update the "
            f"clients to use the new one; {IF_INTENDED}{review}"
        )
        return "protocol", f"fail since the protocol of {name} changed", remedy
    is_provider = kind == "jwt-provider"
    is_routing = kind == "http-route" and streak.origin in (local_reply.APP, local_reply.NO_ROUTE.origin)
    cause = "route" if is_routing else "token" if is_provider else _rejection_cause(streak)
    if kind in ("http-route", KIND_API_GATEWAY) and (KIND_INGRESS_GATEWAY, streak.source) in entries:
        kind, name = KIND_INGRESS_GATEWAY, streak.source  # its routes are not entries
    if (kind, name) not in entries:
        return cause, f"fail since {kind} {name} was deleted", f"write the {kind} again; {IF_INTENDED}"
    changed = "or its keys changed" if is_provider else "changed"
    return cause, f"fail since {kind} {name} {changed}", f"{IF_INTENDED}. To review it: {read_command(kind, name)}"


def concerns(streak: FailureStreak, method: str, target: str) -> bool:
    """Whether a streak may include this request.

    The application's rejections are compared by method and endpoint, and other failures by first path segment.
    """
    segments = {first_segment(path) for _, path in streak.requests}
    if not 0 < len(segments) < REQUESTS_MAX:
        return True
    if len(streak.requests) < REQUESTS_MAX:
        if streak.reason in _REJECTIONS and not streak.entry:
            is_grpc = streak.status < 400
            paths = (path for failing, path in streak.requests if is_grpc or failing == method)
            return endpoint_of(target) in map(endpoint_of, paths)
        if method != "OPTIONS" and all(failing == "OPTIONS" for failing, _ in streak.requests):
            return False
    return first_segment(target) in segments
