# mypy: disable-error-code="explicit-override"
"""Reports each finished request to the access log, the span exporter and taps."""

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.telemetry.access_log import INBOUND, OUTBOUND, Entry, IngressInfo, Observer, path_of
from proxy.telemetry.tracing import trace_id_of
from raftstate.model.values.clusters import qualified_name


class AccessLogFilter(Filter):
    """Turns an exchange into an access log entry."""

    def __init__(self, context: FilterContext, observer: Observer) -> None:
        self._observer = observer
        self._service = context.service
        self._me = (context.me.service, context.me.service_id) if context.me is not None else ("", "")
        self._inbound = context.router is None
        self._ingress = context.ingress is not None

    def on_end(self, exchange: Exchange) -> None:
        trace, head = exchange.trace, exchange.received
        if trace is not None and head.grpc:
            trace.grpc, trace.grpc_status = True, exchange.grpc_status
        ingress: IngressInfo | None = None
        if self._inbound:
            source, destination = (exchange.client.identity.name, exchange.client.identity.instance), self._me
        elif self._ingress:
            source, destination = self._me, (exchange.route.service if exchange.route else "", exchange.instance)
            message = exchange.local_reply.message if exchange.local_reply is not None else ""
            address = exchange.client_address or exchange.client.address
            ingress = IngressInfo(address, head.authority.decode("latin-1"), message)
        else:
            source, destination = self._me, (self._service, exchange.instance)
        if exchange.cluster:
            destination = qualified_name(destination[0], exchange.cluster), destination[1]
        self._observer(
            Entry(
                INBOUND if self._inbound else OUTBOUND,
                exchange.version,
                *source,
                *destination,
                exchange.method_name,
                path_of(head.target),
                exchange.status,
                exchange.origin,
                exchange.response_bytes,
                exchange.seconds,
                trace.trace_id if trace is not None else trace_id_of(head.headers),
                trace,
                ingress,
                exchange.grpc_status,
            )
        )


def build(context: FilterContext) -> Filter | None:
    """Return the filter if anything observes requests."""
    return AccessLogFilter(context, context.observer) if context.observer is not None else None
