"""Adapts a sidecar's reports for an agent of an older release, which rejects fields that it does not know. Pure.

The flags of `Watch` say which fields an agent knows.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from raftstate.model.proxy.observations import ABANDONED, SOMETIMES_NORMAL, STALLED, FailureStreak, ProxyObservations
from raftstate.model.proxy.route_traffic import RouteCounts
from raftstate.model.proxy.sidecar import ProbeReport, Watch
from raftstate.model.proxy.traffic import (
    CONNECT_FAILED,
    GRPC_ERROR,
    INJECTED_FAULT,
    INVALID_RESPONSE,
    NO_CAUSE,
    NO_RESPONSE,
    SERVER_ERROR,
    CallerCounts,
    EjectedInstance,
    ObservedRequest,
    RefusalCause,
)
from raftstate.model.values.latency import NO_LATENCY

_WORDS_FOR_0_3 = {
    ABANDONED: (" did not complete its response", " gave no whole answer"),
    CONNECT_FAILED: (" did not accept the connection", " took no connection"),
    GRPC_ERROR: (" responded with ", " answered with "),
    INJECTED_FAULT: (" responded with ", " answered "),
    INVALID_RESPONSE: (" sent an invalid response", " gave no usable answer"),
    NO_RESPONSE: (" did not respond in time", " did not answer in time"),
    SERVER_ERROR: (" responded with ", " answered "),
}
"""By the reason code of a failure: today's words, and those by which release 0.3.0 chooses its advice."""


def compatible_counts(counts: CallerCounts, watch: Watch) -> CallerCounts:
    """Return the counts without the fields that the agent would reject because it runs an older release."""
    if not watch.path_patterns and counts.requests:
        counts = replace(counts, requests=tuple(map(_without_pattern, counts.requests)))
    if not watch.path_patterns:
        counts = replace(counts, in_flight=None)
    if not watch.peer_causes and counts.refusal_cause.peer_cause:
        counts = replace(counts, refusal_cause=replace(counts.refusal_cause, peer_cause=UNSET))
    if not watch.tcp_bytes:
        counts = replace(counts, tcp_bytes=0)
    if not watch.figures:
        counts = replace(counts, fine_latency=NO_LATENCY)
    if not watch.call_outcomes:
        cause = RefusalCause(counts.refusal_cause.detail, counts.refusal_cause.entry)
        counts = replace(counts, refusal_cause=NO_CAUSE if cause == NO_CAUSE else cause)
    if not watch.reason_codes:
        if words := _WORDS_FOR_0_3.get(counts.failure_reason):
            counts = replace(counts, failed_by=counts.failed_by.replace(*words, 1))
        counts = replace(counts, failure_reason=_DEFAULTS.failure_reason, refusal_cause=_DEFAULTS.refusal_cause)
    if not watch.details:
        counts = replace(counts, last_error=_DEFAULTS.last_error, failed_by=_DEFAULTS.failed_by)
    return counts


def _without_pattern(request: ObservedRequest) -> ObservedRequest:
    return ObservedRequest(request.method if request.path else "", request.path, request.last)


def compatible_routes(routes: Sequence[RouteCounts], watch: Watch) -> Sequence[RouteCounts]:
    """Like `compatible_counts`, for routes."""
    if not watch.reason_codes:
        return ()
    return routes if watch.figures else [replace(item, fine_latency=NO_LATENCY) for item in routes]


def compatible_ejections(ejected: tuple[EjectedInstance, ...], watch: Watch) -> tuple[EjectedInstance, ...]:
    """Like `compatible_counts`, for ejections."""
    if not watch.details:
        return ()
    if not watch.figures:
        ejected = tuple(replace(item, node="") for item in ejected)
    return ejected if watch.reason_codes else tuple(replace(item, cause="") for item in ejected)


def compatible_observations(observations: ProxyObservations, watch: Watch) -> ProxyObservations | None:
    """Like `compatible_counts`, for observations."""
    if not watch.reason_codes:
        return None
    if not watch.peer_causes:
        failures = tuple(replace(item, peer_cause=UNSET) for item in observations.failures)
        observations = replace(observations, failures=failures)
    if not watch.call_outcomes:
        failures = _streaks_for_0_5(observations.failures)
        observations = replace(observations, failures=failures, failing_jobs=(), rejected_callers=())
    if watch.failing_targets:
        return observations
    return replace(observations, failing_targets=(), dialed_ports=(), unprotected_ports=())


def compatible_probes(report: ProbeReport, watch: Watch | None) -> ProbeReport:
    """Like `compatible_counts`, for the results of a probe."""
    if watch is not None and watch.peer_causes:
        return report
    return ProbeReport(report.id, tuple(replace(item, peer_cause=UNSET) for item in report.results))


def _streaks_for_0_5(streaks: Iterable[FailureStreak]) -> tuple[FailureStreak, ...]:
    """Omit the fields that release 0.5.0 rejects, and the streaks whose severity it would overrate."""
    known = (item for item in streaks if item.reason not in (*SOMETIMES_NORMAL, STALLED, GRPC_ERROR))
    return tuple(replace(item, port=UNSET, is_unusual=UNSET, refusal_kind=UNSET) for item in known)


_DEFAULTS = CallerCounts("")
"""Supplies the default values. The encoder omits a field only if it is the default object itself, not a copy."""
