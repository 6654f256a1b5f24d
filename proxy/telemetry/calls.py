"""Reports each finished connection or request to the access log, the span exporter and ``lictor tap``."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Protocol

from proxy.config.configuration import Configuration
from proxy.errors import ProxyError
from proxy.net.tasks import Tasks
from proxy.telemetry.access_log import AccessLog, Observer, combine_observers
from proxy.telemetry.metrics import Metrics
from proxy.telemetry.otlp_headers import Headers
from proxy.telemetry.tap import CallTap, OnCall
from proxy.telemetry.tracing import Tracer
from raftstate.model.proxy.traffic import Tap
lazy from proxy.telemetry.span_export import SpanExporter

log = logging.getLogger("lictor.proxy")


class TelemetryOptions(Protocol):
    """The telemetry settings of :class:`proxy.roles.options.SidecarOptions`."""

    @property
    def access_log(self) -> str: ...
    @property
    def app_has_stdout(self) -> bool: ...
    @property
    def otlp_endpoint(self) -> str: ...
    @property
    def otlp_headers(self) -> Headers: ...
    @property
    def otlp_resource(self) -> Headers: ...
    @property
    def otlp_sample(self) -> float: ...


class CallTelemetry:
    """The observers of one process. They are None unless telemetry is configured, so calls have no overhead."""

    def __init__(self, options: TelemetryOptions, config: Configuration, tasks: Tasks) -> None:
        """Raises :class:`ProxyError` if the access log cannot be opened."""
        self._config, self._resource_extra = config, dict(options.otlp_resource)
        self._options = options
        self._log: AccessLog | None = None
        self._configured_path = ""
        """The file of the log that ``AccessLogs`` has opened."""
        self._tap: Observer | None = None
        self._spans: SpanExporter | None = None
        self.tracer: Tracer | None = None
        if options.access_log:
            try:
                self._log = AccessLog(options.access_log)
            except OSError as error:
                raise ProxyError(f"cannot write the access log {options.access_log}: {error.strerror}") from error
        if options.otlp_endpoint:
            self._spans = SpanExporter(options.otlp_endpoint, self._resource, tasks, headers=options.otlp_headers)
            self.tracer = Tracer(options.otlp_sample)
        self.outbound: Observer | None = None
        self.inbound: Observer | None = None
        """The observer of calls from the mesh and from ingress clients: :attr:`outbound` plus the current taps."""
        self._combine()

    def _combine(self) -> None:
        # Bound methods, because CPython calls them faster than objects with __call__.
        self.outbound = combine_observers(*[item.record for item in (self._log, self._spans) if item is not None])
        self.inbound = combine_observers(self.outbound, self._tap)

    def follow_configuration(self) -> bool:
        """Open the log that ``AccessLogs`` asks for, unless a flag names one. Return whether it has changed."""
        path = self._config.self.access_log if self._config.self is not None else ""
        if path == "/dev/stdout" and self._options.app_has_stdout:
            path = "/dev/stderr"
        if self._options.access_log or path == self._configured_path:
            return False
        self.close_log()
        self._log = None
        self._configured_path = ""
        try:
            self._log = AccessLog(path) if path else None
            self._configured_path = path
        except OSError as error:
            log.warning("cannot write the access log %s of proxy-defaults: %s", path, error.strerror)
        self._combine()
        return True

    def tap(self, taps: Sequence[Tap], on_call: OnCall) -> None:
        """Report inbound calls to ``on_call`` if they match one of ``taps``."""
        own_name = self._config.self.service if self._config.self is not None else ""
        self._tap = CallTap(taps, on_call, own_name).observe if taps else None
        self._combine()

    def _resource(self) -> dict[str, str]:
        """Return the resource attributes of our spans, by OpenTelemetry's conventions."""
        me = self._config.self
        if me is None:
            return {}
        return {
            "service.name": me.service,
            "service.instance.id": me.service_id,
            "lictor.node": me.node,
            "lictor.datacenter": me.datacenter,
            **self._resource_extra,
        }

    def register_gauges(self, metrics: Metrics) -> None:
        """Export how many log lines and spans were sent or dropped."""
        metrics.gauges["lictor_access_log_dropped_total"] = lambda: [((), self._log.dropped)] if self._log else []
        if (spans := self._spans) is not None:
            metrics.gauges["lictor_spans_exported_total"] = lambda: [((), spans.exported)]
            metrics.gauges["lictor_spans_dropped_total"] = lambda: [
                ((("reason", reason),), count) for reason, count in spans.drops()
            ]

    def reopen_log(self) -> None:
        """Reopen the access log after log rotation."""
        if self._log is not None:
            self._log.reopen()

    async def flush_spans(self) -> None:
        """Export the remaining spans, and stop the exporter."""
        if self._spans is not None:
            await asyncio.sleep(0)  # calls that were just aborted are reported in the next loop iteration
            await self._spans.close()

    def close_log(self) -> None:
        """Close the access log."""
        if self._log is not None:
            self._log.close()
