"""HTTP counters of both directions as Prometheus series."""

from collections.abc import Callable, Iterable

from proxy.http.counters import HttpCounters
from proxy.telemetry.metrics import Labels, Metrics

Counters = Callable[[], Iterable[tuple[Labels, HttpCounters]]]
"""Returns the current counters, each with the labels of its pair of services."""


def export(metrics: Metrics, counters: Counters) -> None:
    """Add the series of ``counters`` to ``metrics``."""

    def requests() -> Iterable[tuple[Labels, float]]:
        for pair, item in counters():
            for (method, code, origin), count in item.requests.items():
                yield (*pair, ("method", method), ("code", str(code)), ("origin", origin)), count

    def calls() -> Iterable[tuple[Labels, float]]:
        for pair, item in counters():
            for (method, status, origin), count in item.grpc_calls.items():
                yield (*pair, ("method", method), ("grpc_status", status), ("origin", origin)), count

    def failures() -> Iterable[tuple[Labels, float]]:
        for pair, item in counters():
            for reason, count in item.failures.by_reason.items():
                yield (*pair, ("reason", reason)), count

    def buckets() -> Iterable[tuple[Labels, float]]:
        for pair, item in counters():
            for bound, count in item.latency_samples():
                yield (*pair, ("le", bound)), count

    metrics.gauges["lictor_http_requests_total"] = requests
    metrics.gauges["lictor_http_failures_total"] = failures
    metrics.gauges["lictor_grpc_calls_total"] = calls
    metrics.gauges["lictor_http_request_seconds_bucket"] = buckets
    metrics.gauges["lictor_http_request_seconds_sum"] = lambda: [(pair, c.latency_sum_s) for pair, c in counters()]
    metrics.gauges["lictor_http_request_seconds_count"] = lambda: [(pair, c.latency_count) for pair, c in counters()]
