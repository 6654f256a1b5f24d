"""The gRPC access log through which Envoy tells its agent about its failed outbound calls, and their streaks.

Of the successful requests, only a small sample is logged, from which their number is estimated. Every TCP connection
is logged, because only the earlier ones show whether its protocol has responses.
At low request rates, the sample therefore overestimates the share of failures.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from node.api.envoy import denied_calls
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import EnvoyConfig, extension, is_http
from proxy.message import local_reply
from proxy.telemetry.failures import SUCCESSES_MIN, UNUSUAL_SHARE_MIN, FailureLog
from proxy.telemetry.upstream import POOLED_S
from raftstate.model.proxy import observations
from raftstate.model.proxy.observations import FailureStreak
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.traffic import GRPC_ERROR, SERVER_ERROR, RefusalKind
from raftstate.model.values.grpc import FAILED_GRPC_NAMES, is_server_error, status_name

METADATA_KEY = "lictor.failed_calls"
"""In the bootstrap of an Envoy that can send the log. Those of Consul lack it."""
TAG = "upstream"
REQUESTS_PER_SAMPLE = 200
_GRPC_STATUS = "grpc-status"
_CONTENT_LENGTH = "content-length"
_CHALLENGE = "www-authenticate"
_REJECTIONS = (401, 403, 405, 413, 415, 429, 431)
"""The client errors that are rarely a routine response."""
_SUSPICIOUS = (observations.RELAYED_CLIENT_ERROR, observations.UNFINISHED)
"""The sample cannot show that such requests used to succeed, so they are reported if they are many."""
SUSPICIOUS_COUNT_MIN = 5
_RESPONSE_FLAGS = {
    "no_healthy_upstream": (local_reply.UPSTREAM_UNAVAILABLE, "Envoy has no healthy instance"),
    "no_cluster_found": (local_reply.UPSTREAM_UNAVAILABLE, "Envoy has no cluster for the route"),
    "upstream_connection_failure": (local_reply.UPSTREAM_UNAVAILABLE, "Envoy cannot connect to the sidecar"),
    "upstream_overflow": (local_reply.CIRCUIT_BREAKER, "a circuit breaker of Envoy is open"),
    "upstream_request_timeout": (local_reply.UPSTREAM_TIMEOUT, "the response took too long"),
    "upstream_connection_termination": (local_reply.UPSTREAM_FAILED, "the connection was closed"),
    "upstream_remote_reset": (local_reply.UPSTREAM_FAILED, "the request was reset"),
    "upstream_protocol_error": (local_reply.UPSTREAM_FAILED, "the response is invalid"),
}
"""The reason and the description for each field of Envoy's ``ResponseFlags`` that means a failure."""


def access_log(upstream: SidecarUpstream) -> EnvoyConfig:
    """Return the access log of an upstream's connection manager or TCP proxy."""
    common = {**denied_calls.agent_log("failed"), "custom_tags": [{"tag": TAG, "literal": {"value": upstream.name}}]}
    if not is_http(upstream.protocol):
        return extension(
            "failed", "envoy.extensions.access_loggers.grpc.v3.TcpGrpcAccessLogConfig", common_config=common
        )
    logger = extension(
        "failed",
        "envoy.extensions.access_loggers.grpc.v3.HttpGrpcAccessLogConfig",
        common_config=common,
        additional_response_headers_to_log=[_GRPC_STATUS, _CONTENT_LENGTH, _CHALLENGE],
        additional_response_trailers_to_log=[_GRPC_STATUS],
    )
    return {**logger, "filter": _failed_or_sampled()}


def _failed_or_sampled() -> EnvoyConfig:
    is_rejection = {"or_filter": {"filters": [_status_is("EQ", status) for status in _REJECTIONS]}}
    is_grpc = {"header_filter": {"header": {"name": "content-type", "string_match": {"prefix": "application/grpc"}}}}
    grpc_error = {"grpc_status_filter": {"statuses": sorted(FAILED_GRPC_NAMES)}}
    sample = {
        "runtime_key": "lictor.sampled_requests",
        "percent_sampled": {"numerator": 10_000 // REQUESTS_PER_SAMPLE, "denominator": "TEN_THOUSAND"},
        "use_independent_randomness": True,
    }
    filters = [
        {"response_flag_filter": {}},
        _status_is("GE", 500),
        {"and_filter": {"filters": [_status_is("GE", min(_REJECTIONS)), is_rejection]}},
        {"and_filter": {"filters": [is_grpc, grpc_error]}},
        {"runtime_filter": sample},
    ]
    return {"or_filter": {"filters": filters}}


def _status_is(operator: str, status: int) -> EnvoyConfig:
    value = {"default_value": status, "runtime_key": f"lictor.status_{status}"}
    return {"status_code_filter": {"comparison": {"op": operator, "value": value}}}


class _Failure(NamedTuple):
    reason: str
    origin: str
    message: str
    status: int = 0
    kind: str = ""
    """A `RefusalKind`, if one applies."""


@dataclass
class _UpstreamCalls:
    count: int = 0
    failures: FailureLog = field(default_factory=FailureLog)

    def add(self, failure: _Failure, now: float) -> None:
        self.count += 1
        self.failures.add(
            failure.reason,
            failure.origin,
            failure.message,
            self.count,
            now,
            failure.status,
            refusal_kind=failure.kind,
            endpoint_regressed=failure.reason in _SUSPICIOUS,
        )


class EnvoyFailures:
    """The outbound calls of one Envoy. Times are seconds since the epoch."""

    def __init__(self) -> None:
        self._by_upstream: dict[str, _UpstreamCalls] = {}

    def follow(self, snapshot: Snapshot) -> None:
        """Record the calls to the current upstreams, and no others."""
        known = self._by_upstream
        self._by_upstream = {item.name: known.get(item.name) or _UpstreamCalls() for item in snapshot.upstreams}

    def record_request(self, entry: Any, now: float) -> None:
        """Process an ``HTTPAccessLogEntry`` that has `TAG`."""
        common = entry.common_properties
        calls = self._by_upstream.get(common.custom_tags[TAG])
        if calls is None:
            return
        if failure := _request_failure(entry):
            calls.add(failure, now)
        else:
            is_sample = not common.response_flags.ListFields() and not _is_challenge(entry.response)
            calls.count += REQUESTS_PER_SAMPLE if is_sample else 1

    def record_connection(self, entry: Any, now: float) -> None:
        """Process a ``TCPAccessLogEntry`` that has `TAG`."""
        common = entry.common_properties
        calls = self._by_upstream.get(common.custom_tags[TAG])
        if calls is None:
            return
        if entry.connection_properties.sent_bytes:
            calls.count += SUCCESSES_MIN if common.duration.seconds >= POOLED_S else 1
        elif failure := _flagged_failure(common.response_flags, 0):
            calls.add(failure, now)
        elif entry.connection_properties.received_bytes:
            message = "the connection ended before any response"
            calls.add(_Failure(observations.CLOSED_EARLY, observations.CONNECTION, message), now)

    def streaks(self, snapshot: Snapshot, now: float) -> Iterator[FailureStreak]:
        """Yield the streaks that have not ended."""
        source = snapshot.self.service
        for upstream in snapshot.upstreams:
            if calls := self._by_upstream.get(upstream.name):
                destination = upstream.destination or upstream.name
                streaks = calls.failures.streaks(
                    calls.count, now, observations.OUTBOUND, source, destination, upstream.name
                )
                yield from filter(_is_significant, streaks)


def _is_significant(streak: FailureStreak) -> bool:
    are_many = streak.count >= max(SUSPICIOUS_COUNT_MIN, UNUSUAL_SHARE_MIN * streak.attempts)
    return are_many or streak.reason not in _SUSPICIOUS


def _flagged_failure(flags: Any, status: int) -> _Failure | None:
    for name, (reason, message) in _RESPONSE_FLAGS.items():
        if getattr(flags, name):
            kind = RefusalKind.UNHEALTHY.value if name == "no_healthy_upstream" else ""
            return _Failure(reason.code, reason.origin, message, status, kind)
    return None


def _request_failure(entry: Any) -> _Failure | None:
    response = entry.response
    status = response.response_code.value
    if failure := _flagged_failure(entry.common_properties.response_flags, status if status >= 500 else 0):
        return failure
    if not status:
        return _Failure(observations.ABANDONED, local_reply.ABORTED, "the request ended without a response")
    if status >= 500:
        return _Failure(
            SERVER_ERROR, local_reply.APP, f"the application or its sidecar responded with {status}", status
        )
    if status in _REJECTIONS and not _is_challenge(response):
        return _Failure(
            observations.RELAYED_CLIENT_ERROR, local_reply.APP, f"the response had status {status}", status
        )
    has_client_left = entry.common_properties.response_flags.downstream_connection_termination
    if has_client_left and _CONTENT_LENGTH in response.response_headers:  # a stream has no length
        return _Failure(observations.UNFINISHED, local_reply.ABORTED, "the client left during the response")
    grpc_status = response.response_trailers.get(_GRPC_STATUS) or response.response_headers.get(_GRPC_STATUS)
    if is_server_error(grpc_status or ""):
        return _Failure(GRPC_ERROR, local_reply.APP, f"the call ended with gRPC status {status_name(grpc_status)}")
    return None


def _is_challenge(response: Any) -> bool:
    """Whether a 401 asks for credentials, which many clients wait for. RFC 6750 marks a rejected token."""
    challenge = response.response_headers.get(_CHALLENGE, "")
    return bool(response.response_code.value == 401 and challenge and "error=" not in challenge)
