"""Per-caller statistics of the calls to the local app, which the sidecar reports to its agent.

Calls are counted in :class:`PairStats` and :class:`HttpCounters`. This module adds the rarer rejections and
connection failures, and combines them all when a report is due, so it adds no cost per call.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from proxy.admission.seen_requests import RequestRecorder, keys_of
from proxy.authz import Decision, Request, refusal_of
from proxy.authz.reasons import cause_of
from proxy.http.counters import HttpCounters
from proxy.http.outcomes import ERROR, outcome_of_status
from proxy.message.local_reply import FAULT, RATE_LIMITED, LocalReply
from proxy.telemetry.metrics import PairStats
from raftstate.model.proxy.observations import ABANDONED
from raftstate.model.proxy.request_table import Key, merge_requests
from raftstate.model.proxy.traffic import (
    CALLERS_MAX,
    CONNECT_FAILED,
    GRPC_ERROR,
    INJECTED_FAULT,
    INVALID_RESPONSE,
    NO_RESPONSE,
    SERVER_ERROR,
    UNRECORDED,
    CallerCounts,
    ObservedRequest,
    Refusal,
    RefusalCause,
)
from raftstate.model.values.grpc import is_server_error, status_name
from raftstate.model.values.latency import NO_LATENCY

REQUEST_TEXT_MAX = 200
REJECTION_ORIGINS = frozenset(("denied", RATE_LIMITED))
"""The values of a response's ``origin`` label that mean that the proxy rejected the request."""
NO_COUNTS: Mapping[str, int] = {}


class _Failure(NamedTuple):
    """One kind of failure."""

    reason: str
    text: str


_INCOMPLETE = _Failure(ABANDONED, "did not complete its response")


class _CallerErrors(msgspec.Struct):
    """The rejections and failures of one caller."""

    refusals: int = 0
    """Rejected connections. Rejected requests are counted by :class:`HttpCounters`."""
    failures: int = 0
    """Failed connections to the app."""
    failure: str = ""
    """Why the last connection to the app failed."""
    last_refusal: float = 0.0
    decision: Decision | None = None
    limited_by: Refusal | None = None
    """The rate limit that caused the last rejection, if any."""
    limit_entry: tuple[str, ...] = ()
    """The kind and name of the configuration entry that defines that limit."""
    request: str = ""
    """Method and path of the last request that permissions denied; empty if a connection was denied."""
    port: str = ""
    """The named port of the last denied call."""
    audited: int = 0
    """Connections and requests that only audit mode allowed."""
    last_audited: float = 0.0
    audited_by: Refusal = msgspec.field(default_factory=Refusal)

    def refusal_cause(self) -> RefusalCause:
        if self.limited_by is not None:
            return RefusalCause(entry=self.limit_entry)
        return cause_of(self.decision, self.port)


class Callers:
    """Rejections and failures by calling service, and the last report for each."""

    def __init__(self) -> None:
        self.recorder = RequestRecorder()
        self.recording_since: float | None = None
        """Unix time since which all requests are recorded in ``recorder``; None if they are not recorded."""
        self.saw_request = False
        """Whether a request has arrived at any port."""
        self.relayed_until: dict[str, float] = {}
        """By calling service: when its last connection that was not parsed has ended, until that is recorded."""
        self._in_flight: dict[str, dict[Key, None]] = {}
        """By calling service."""
        self._unparsed: set[str] = set()
        """The calling services with an open connection that is not parsed."""
        self._errors: dict[str, _CallerErrors] = {}
        self._reported: dict[str, CallerCounts] = {}
        self._failure_counts: dict[str, Counter[_Failure]] = {}
        """By calling service: the failure counts at the last report, by kind of failure."""
        self._tcp_calls: dict[str, int] = {}
        """By calling service: the connections that had succeeded before its calls were counted as HTTP requests."""
        self._reported_at = 0.0

    def record_denied_connection(self, source: str, decision: Decision, now: float, port: str = "") -> None:
        """Count a rejected connection. ``now`` is Unix time."""
        if (errors := self._errors_for(source)) is not None:
            errors.refusals += 1
            errors.port = port
            errors.last_refusal, errors.decision, errors.request = now, decision, ""
            errors.limited_by = None

    def record_denied_request(
        self, source: str, decision: Decision, request: Request, now: float, port: str = ""
    ) -> None:
        """Record why a request was denied. :class:`HttpCounters` counts it."""
        if (errors := self._errors_for(source)) is not None:
            errors.last_refusal, errors.decision, errors.limited_by = now, decision, None
            errors.port = port
            per_request = decision.permissions or decision.jwt_error
            errors.request = f"{request.method} {request.path}"[:REQUEST_TEXT_MAX] if per_request else ""

    def record_limited_request(self, source: str, destination: str, reply: LocalReply, now: float) -> None:
        """Record the rate limit that rejected a request. :class:`HttpCounters` counts it."""
        if (errors := self._errors_for(source)) is not None:
            text = f"{source} makes too many requests to {destination}: the limit is {reply.message}."
            errors.last_refusal, errors.limited_by = now, Refusal("limited", "", text)
            errors.limit_entry = reply.entry

    def record_audited(
        self, source: str, destination: str, decision: Decision, request: Request | None, now: float
    ) -> str:
        """Count a call that only audit mode allowed, and return why it would be denied."""
        request_line = f"{request.method} {request.path}"[:REQUEST_TEXT_MAX] if request is not None else ""
        refusal = refusal_of(
            decision, request_line if decision.permissions or decision.jwt_error else "", source, destination
        )
        if request is None and decision.intention is not None and decision.intention.permissions:
            text = f"The intention for {source} has HTTP permissions, but {destination} has no declared protocol."
            refusal = Refusal(refusal.reason, refusal.intention_id, text)
        if (errors := self._errors_for(source)) is not None:
            errors.audited += 1
            errors.last_audited, errors.audited_by = now, refusal
        return refusal.text

    def record_failed_connection(self, source: str, reason: str = "") -> None:
        """Count a failed connection to the app."""
        if (errors := self._errors_for(source)) is not None:
            errors.failures += 1
            errors.failure = reason

    def set_in_flight(self, calls: Iterable[tuple[str, Request | None]]) -> None:
        """Take the callers and requests in flight, for the next report. None is a connection that is not parsed."""
        self._in_flight = {}
        self._unparsed = set()
        for source, request in calls:
            if request is None:
                self._unparsed.add(source)
            keys = [UNRECORDED] if request is None or self.recording_since is None else keys_of(request)
            self._in_flight.setdefault(source, {}).update(dict.fromkeys(keys))

    def _errors_for(self, source: str) -> _CallerErrors | None:
        errors = self._errors.get(source)
        if errors is None and len(self._errors) < CALLERS_MAX:
            errors = self._errors[source] = _CallerErrors()
        return errors

    def report(
        self,
        destination: str,
        protocol: str,
        pairs: Iterable[tuple[str, PairStats]],
        http: Mapping[str, HttpCounters],
        now: float,
        instance: str = "",
        unanswered: Mapping[str, int] = NO_COUNTS,
        open_bytes: Mapping[PairStats, int] = {},
    ) -> tuple[CallerCounts, ...]:
        """Return the counts of every caller.

        ``protocol`` and ``instance`` describe the app. ``pairs`` has each caller's connection counters.
        ``unanswered`` counts, for each caller, the requests that the app is still processing although the caller has
        given up. ``open_bytes`` has the bytes that ``pairs`` will count when their connections end.
        """
        connections = dict(pairs)
        for source in list({**connections, **self._errors})[:CALLERS_MAX]:
            errors = self._errors.get(source) or _CallerErrors()
            requests, abandoned = http.get(source), unanswered.get(source, 0)
            counts = self._count(destination, protocol, source, connections.get(source), requests, abandoned, now)
            if counts.protocol == "tcp" and (pair := connections.get(source)) is not None:
                tcp_bytes = pair.bytes_in + pair.bytes_out + open_bytes.get(pair, 0)
                counts = msgspec.structs.replace(counts, tcp_bytes=tcp_bytes)
            if counts.calls or counts.refusals or counts.in_flight or source in self._reported:
                failures = _failure_counts(requests) if requests is not None else Counter[_Failure]()
                failures[_INCOMPLETE] += abandoned  # HttpCounters counts these only once they have ended
                failures[_connect_failed(errors.failure)] += errors.failures
                self._reported[source] = self._with_failures(counts, failures, instance or destination, now)
        self._reported_at = now
        return tuple(self._reported.values())

    def _count(
        self,
        destination: str,
        protocol: str,
        source: str,
        pair: PairStats | None,
        http: HttpCounters | None,
        unanswered: int,
        now: float,
    ) -> CallerCounts:
        errors, last_report = self._errors.get(source) or _CallerErrors(), self._last_reported(source)
        calls, refusals = pair.total if pair is not None else 0, errors.refusals
        if http is None and pair is not None:
            self._tcp_calls[source] = max(0, calls - pair.active - errors.failures)
        if http is not None:
            denied = sum(count for (_, _, origin), count in http.requests.items() if origin in REJECTION_ORIGINS)
            calls = self._tcp_calls.get(source, 0) + http.latency_count - denied + errors.failures + unanswered
            refusals += denied
            if protocol == "tcp":  # no protocol is declared; use the detected one
                protocol = "grpc" if http.grpc_calls else "http"
            was_recording = self.recording_since is not None and self.recording_since <= self._reported_at
            if not was_recording and calls > last_report.calls:
                self.recorder.record_gap(source, now)
        in_flight = self._record_open_calls(source, protocol, now)
        return CallerCounts(
            source=source,
            protocol=protocol,
            calls=calls,
            refusals=refusals,
            active=pair.active if pair is not None else 0,
            latency=http.latency.coarse() if http is not None else (),
            fine_latency=http.latency.fine() if http is not None else NO_LATENCY,
            last_call=now if calls > last_report.calls else last_report.last_call,
            last_refusal=errors.last_refusal,
            refused_by=errors.limited_by or refusal_of(errors.decision, errors.request, source, destination),
            refusal_cause=errors.refusal_cause(),
            audited=errors.audited,
            last_audited=errors.last_audited,
            audited_by=errors.audited_by,
            requests=self.recorder.requests_from(source),
            in_flight=in_flight if pair is not None and pair.active else None,
            has_unparsed=source in self._unparsed,
        )

    def _record_open_calls(self, source: str, protocol: str, now: float) -> tuple[ObservedRequest, ...]:
        """Record the connections that were not parsed as unknown requests, and return the rows in flight."""
        keys = self._in_flight.get(source, {})
        if protocol == "tcp" and not self.recorder.has_requests(source):  # this says that all are unknown
            return (ObservedRequest(),) if keys else ()
        if source in self.relayed_until:
            self.recorder.record_gap(source, self.relayed_until.pop(source))
        return self.recorder.rows_of(source, keys, now) if keys else ()

    def _last_reported(self, source: str) -> CallerCounts:
        return self._reported.get(source) or CallerCounts(source)

    def _with_failures(
        self, counts: CallerCounts, failed: Counter[_Failure], instance: str, now: float
    ) -> CallerCounts:
        """Add the failed calls to ``counts``, with the most common failure since the last report."""
        last_report, old_failures = (
            self._last_reported(counts.source),
            self._failure_counts.get(counts.source, Counter()),
        )
        self._failure_counts[counts.source] = failed
        counts = msgspec.structs.replace(counts, errors=failed.total())
        if most_common := (failed - old_failures).most_common(1):
            failure = most_common[0][0]
            failed_at, text, reason = now, f"{instance} {failure.text}", failure.reason
        else:
            failed_at, text, reason = last_report.last_error, last_report.failed_by, last_report.failure_reason
        return msgspec.structs.replace(counts, last_error=failed_at, failed_by=text, failure_reason=reason)


def _connect_failed(error: str = "") -> _Failure:
    return _Failure(CONNECT_FAILED, f"did not accept the connection: {error}".removesuffix(": "))


def _classify(code: int, origin: str) -> _Failure:
    """Classify a failed request by the status and origin of its response."""
    if origin == "app-down":
        return _connect_failed() if code == 503 else _Failure(INVALID_RESPONSE, "sent an invalid response")
    if origin == "timeout":
        return _Failure(NO_RESPONSE, "did not respond in time")
    if origin == FAULT:
        return _Failure(INJECTED_FAULT, f"responded with {code} on purpose, by request-tests")
    return _Failure(SERVER_ERROR, f"responded with {code}") if code else _INCOMPLETE


def _failure_counts(http: HttpCounters) -> Counter[_Failure]:
    """Count the failed requests by kind of failure. Rejected requests are not failures."""
    failures: Counter[_Failure] = Counter()
    for (_, code, origin), count in http.requests.items():
        if origin not in REJECTION_ORIGINS and outcome_of_status(code) == ERROR:
            failures[_classify(code, origin)] += count
    for (_, status, origin), count in http.grpc_calls.items():
        if origin == "app" and status != "none" and is_server_error(status):
            failures[_Failure(GRPC_ERROR, f"responded with the gRPC status {status_name(status)}")] += count
    return failures


def merge_counts(reports: Iterable[Iterable[CallerCounts]]) -> tuple[CallerCounts, ...]:
    """Merge the counts of several processes or upstreams."""
    totals: dict[tuple[str, str], CallerCounts] = {}
    for report in reports:
        for counts in report:
            key = (counts.source, counts.destination)
            previous = totals.get(key)
            totals[key] = counts if previous is None else _sum(previous, counts)
    return tuple(totals.values())


def _sum(first: CallerCounts, second: CallerCounts) -> CallerCounts:
    last_refused = first if first.last_refusal >= second.last_refusal else second
    last_failed = first if first.last_error >= second.last_error else second
    last_audited = first if first.last_audited >= second.last_audited else second
    in_flight = [part.in_flight for part in (first, second) if part.in_flight is not None]
    return msgspec.structs.replace(
        first,
        protocol=first.protocol if first.latency or not second.latency else second.protocol,
        calls=first.calls + second.calls,
        errors=first.errors + second.errors,
        refusals=first.refusals + second.refusals,
        active=first.active + second.active,
        tcp_bytes=first.tcp_bytes + second.tcp_bytes,
        latency=tuple(a + b for a, b in zip(first.latency, second.latency, strict=True))
        if first.latency and second.latency
        else first.latency or second.latency,
        fine_latency=first.fine_latency.plus(second.fine_latency),
        last_call=max(first.last_call, second.last_call),
        last_refusal=last_refused.last_refusal,
        refused_by=last_refused.refused_by,
        refusal_cause=last_refused.refusal_cause,
        audited=first.audited + second.audited,
        last_audited=last_audited.last_audited,
        audited_by=last_audited.audited_by,
        requests=merge_requests((first.requests, second.requests)),
        in_flight=merge_requests(in_flight) if in_flight else None,
        has_unparsed=first.has_unparsed or second.has_unparsed,
        last_error=last_failed.last_error,
        failed_by=last_failed.failed_by,
        failure_reason=last_failed.failure_reason,
    )


def without_active_calls(counts: Iterable[CallerCounts]) -> tuple[CallerCounts, ...]:
    """Return the counts of a process that has exited, with its active calls set to 0."""
    return tuple(msgspec.structs.replace(count, active=0, in_flight=None) for count in counts)
