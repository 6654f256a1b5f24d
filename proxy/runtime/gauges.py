"""The metrics of a proxy process that are computed when they are scraped."""

from collections.abc import Callable, Iterator
from functools import partial

from proxy.http import metrics as http_metrics
from proxy.http.counters import HttpCounters
from proxy.listeners.mesh import MeshListener
from proxy.logs.line_writer import DROPPED, dropped_lines
from proxy.roles.context import ProxyContext
from proxy.runtime.roles import Roles
from proxy.telemetry.job_metrics import JOB_METRICS, job_series
from proxy.telemetry.metrics import Labels
from raftstate.model.rows.intention import AUDIT


def register_gauges(context: ProxyContext, roles: Roles, mesh: MeshListener, ready: Callable[[], bool]) -> None:
    """Register the gauges in ``context.metrics``. Idempotent."""
    config, memory, gauges = context.config, context.memory, context.metrics.gauges
    mirrored = roles.mirrored
    http_metrics.export(context.metrics, lambda: _http_counters(context, roles))
    context.telemetry.register_gauges(context.metrics)
    gauges["lictor_sessions"] = lambda: [
        ((("direction", "inbound"),), len(mesh.sessions)),
        ((("direction", "outbound"),), len(context.pool.describe())),
    ]
    gauges["lictor_certificate_expiry_seconds"] = lambda: (
        [((), config.material.not_after_s)] if config.material else []
    )
    gauges["lictor_certificate_issued_seconds"] = lambda: (
        [((), config.material.not_before_s)] if config.material else []
    )
    gauges["lictor_buffered_bytes"] = lambda: [((), memory.used)]
    gauges["lictor_buffer_overruns_total"] = lambda: [((), memory.overruns)]
    gauges[DROPPED.name] = dropped_lines
    gauges["lictor_request_copies_total"] = lambda: [
        ((("destination", item.service), ("outcome", outcome)), count)
        for item in mirrored()
        for outcome, count in (
            ("same-status", item.same_status), ("other-status", item.other_status), ("lost", item.no_response),
            ("left-out", item.skipped),
        )
    ]  # fmt: skip
    gauges["lictor_request_copies_seconds_total"] = lambda: [
        ((("destination", item.service), ("of", of)), seconds)
        for item in mirrored()
        for of, seconds in (("copies", item.mirror_s), ("requests", item.request_s))
    ]
    for metric in JOB_METRICS:
        gauges[metric] = partial(job_series, context.tasks.jobs, metric)
    gauges["lictor_audit_mode"] = lambda: [((), int(config.mode == AUDIT))]
    gauges["lictor_ready"] = lambda: [((), int(ready()))]


def _http_counters(context: ProxyContext, roles: Roles) -> Iterator[tuple[Labels, HttpCounters]]:
    for traffic in {handler.service.traffic: None for handler in roles.inbound_handlers()}:  # ports share them
        yield from traffic.http_counters()
    yield from context.upstreams.http_counters()
