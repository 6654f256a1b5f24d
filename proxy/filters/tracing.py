# mypy: disable-error-code="explicit-override"
"""Distributed tracing: starts a span for the request, and forwards the request as that span's child."""

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.telemetry.tracing import Tracer


class TracingFilter(Filter):
    """Propagates W3C trace context."""

    def __init__(self, tracer: Tracer, *, inbound: bool) -> None:
        self._tracer = tracer
        self._inbound = inbound

    def on_request(self, exchange: Exchange) -> None:
        trace = exchange.trace = self._tracer.begin(exchange.headers)
        if trace is not None:
            exchange.headers = trace.propagate(exchange.headers)
            if self._inbound and trace.recorded:
                trace.peer = exchange.client.peer


def build(context: FilterContext) -> Filter | None:
    """Return the filter if spans are exported."""
    return TracingFilter(context.tracer, inbound=context.router is None) if context.tracer is not None else None
