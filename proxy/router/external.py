# mypy: disable-error-code="explicit-override"
"""Forwards requests from the mesh to an external service, through the same kind of router as any other cluster.

Each attempt gets the ``Host`` of its endpoint. If no endpoint can be reached, the request's stream is reset
instead of getting a 503, so that the caller's sidecar can try another gateway.
"""

from collections.abc import Callable, Collection

from proxy.clusters.balancer import Instance, Key
from proxy.clusters.external.cluster import ExternalCluster
from proxy.clusters.h1_pool import is_retiring
from proxy.errors import ConnectFailed, HostDenied
from proxy.http.client import Client
from proxy.http.counters import HttpCounters
from proxy.http.errors import describe_failure
from proxy.http.exchange import Exchange
from proxy.http.h1.parser import Message
from proxy.http.h1.upstream import UpstreamConnection
from proxy.http.h2.events import DataReceived
from proxy.http.h2.exchange import StreamExchange, Upstream
from proxy.http.h2.fields import FieldList
from proxy.http.h2.request import request_fields
from proxy.http.manager import ConnectionManager
from proxy.message.head import RequestView
from proxy.message.local_reply import APP_DOWN, INTENTION_DENIED, UPSTREAM_FAILED, UPSTREAM_UNAVAILABLE, LocalReply
from proxy.mux import frames
from proxy.mux.core import MuxStream
from proxy.router.attempts import Attempts
from proxy.router.h1 import RoutedHttp1Connection
from proxy.router.h2 import RoutedExchange, RoutedHttp2Connection
from proxy.router.route import InstancePicker
from proxy.router.router import Router
from proxy.telemetry.metrics import PairStats
from raftstate.model.values.identity import Identity


class _NoHost:
    """The picker for a request that cannot go to any of the service's hosts."""

    def __init__(self, error: OSError) -> None:
        self._reason = str(error)
        self.denial = LocalReply(403, INTENTION_DENIED, self._reason) if isinstance(error, HostDenied) else None

    def pick(self, now: float, exclude: Collection[Key] = (), call_hash: int | None = None) -> Instance | None:
        return None

    def find(self, key: Key) -> Instance | None:
        return None

    def unavailable_reason(self) -> str:
        return self._reason


class EgressClient(Client):
    """A caller from the mesh at a terminating gateway."""

    def __init__(
        self,
        stream: MuxStream,
        cluster: ExternalCluster,
        counters: HttpCounters,
        identity: Identity,
        on_close: Callable[[], None],
        stats: PairStats,
        on_bad_response: Callable[[str, str], None],
    ) -> None:
        super().__init__(stream, counters, identity, on_close)
        self.stream = stream
        self._cluster = cluster
        self.stats = stats
        """Counts the bytes of this client's requests and responses; the connections that carry them are shared."""
        self._on_bad_response = on_bad_response

    def picker_for(self, exchange: Exchange) -> InstancePicker | None:
        """Return the picker of the one host that a request is addressed to; None if any endpoint may serve it."""
        try:
            return self._cluster.picker_for(self.stream.dialed, exchange.headers, self.identity)
        except OSError as error:
            return _NoHost(error)

    def report_bad_response(self, failure: str) -> None:
        """Report that the server sent no valid response to one of the client's requests."""
        self._on_bad_response(self.identity.name, failure)


class EgressHttp1Connection(RoutedHttp1Connection):
    """An HTTP/1.1 connection from the mesh to an external service."""

    def __init__(self, manager: ConnectionManager, client: EgressClient, router: Router) -> None:
        super().__init__(manager, client, router)
        self._caller = client
        self._bad_response = ""
        """How an endpoint failed to respond to the active request; empty if none did."""
        self._denial: LocalReply | None = None
        """The reply to the active request, if its caller may not reach its host."""

    def _picker_for(self, exchange: Exchange) -> InstancePicker | None:
        picker = self._caller.picker_for(exchange)
        self._denial = picker.denial if isinstance(picker, _NoHost) else None
        return picker

    def _connect(self, message: Message) -> None:
        if self._server is not None and is_retiring(self._server.channel):
            self._drop_server()  # a connection pinned by NTLM or similar bypasses the pool's own check
        super()._connect(message)

    def _send(self, message: Message, server: UpstreamConnection) -> None:
        attempts, exchange, replay, head = self._attempts, self._exchange, self._replay, message.head
        assert attempts is not None
        assert attempts.instance is not None
        assert exchange is not None
        assert replay is not None
        assert head is not None
        authority = self._router.cluster.authority(attempts.instance)
        if authority:
            replay[0] = head.serialize(exchange.target, exchange.headers.with_host(authority))
        self._caller.stats.bytes_out += sum(map(len, replay))
        super()._send(message, server)

    def _store_for_replay(self, pieces: list[bytes]) -> None:
        self._caller.stats.bytes_out += sum(map(len, pieces))
        super()._store_for_replay(pieces)

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        self._caller.stats.bytes_in += sum(map(len, pieces))
        super().response_output(server, pieces)

    def _retry(self, server: UpstreamConnection, error: Exception | None, message: Message) -> bool:
        if server.request_count == 1:  # otherwise the server may just have closed an idle connection
            self._bad_response = describe_failure(error, started=server.response_began)
        return super()._retry(server, error, message)

    def _reply(self, reply: LocalReply, *, close: bool = False) -> None:
        if reply.reason is not UPSTREAM_UNAVAILABLE:
            super()._reply(reply, close=close)
        elif self._denial is not None:
            super()._reply(self._denial, close=close)
        elif self._bad_response:
            self._bad_gateway(self._bad_response)
        else:
            self._record_end(503, APP_DOWN)
            self._caller.stream.reset(frames.APP_DOWN, f"app cannot be reached: {reply.message}")
            self._finish()

    def _bad_gateway(self, failure: str) -> None:
        super()._bad_gateway(failure)
        self._caller.report_bad_response(failure)

    def _close_exchange(self) -> None:
        self._bad_response = ""
        super()._close_exchange()


class EgressHttp2Connection(RoutedHttp2Connection):
    """An HTTP/2 connection from the mesh to an external service.

    If an endpoint fails to respond, the reason is stored in the request's exchange. So is the reply to a denial.
    """

    def __init__(self, manager: ConnectionManager, client: EgressClient, router: Router) -> None:
        self._caller = client
        super().__init__(manager, client, router)

    def _picker_for(self, exchange: StreamExchange) -> InstancePicker | None:
        picker = self._caller.picker_for(exchange)
        if isinstance(picker, _NoHost) and picker.denial is not None:
            exchange.set_filter_state(self, picker.denial)
        return picker

    def _start(self, exchange: RoutedExchange, attempts: Attempts, server: Upstream) -> None:
        assert attempts.instance is not None
        cluster = self._router.cluster
        authority = cluster.authority(attempts.instance)
        headers = exchange.headers.with_host(authority) if authority else exchange.headers
        request = RequestView(exchange.method, exchange.target, headers)
        fields = exchange.sent_fields = request_fields(request, cluster.scheme() or exchange.scheme)
        self._caller.stats.bytes_out += fields.size
        super()._start(exchange, attempts, server)

    def _request_data(self, exchange: StreamExchange, event: DataReceived) -> None:
        self._caller.stats.bytes_out += len(event.data)
        super()._request_data(exchange, event)

    def response_began(self, exchange: StreamExchange, status: int, message: FieldList, *, end: bool) -> None:
        self._caller.stats.bytes_in += message.size
        super().response_began(exchange, status, message, end=end)

    def response_data(self, exchange: StreamExchange, data: bytes, flow_bytes: int, *, end: bool) -> None:
        self._caller.stats.bytes_in += len(data)
        super().response_data(exchange, data, flow_bytes, end=end)

    def _connect_failed(self, exchange: RoutedExchange, attempts: Attempts, error: Exception) -> None:
        if isinstance(error, ConnectFailed) and error.cause == "lost":  # connected, but it does not speak HTTP/2
            exchange.set_filter_state(self, str(error))
        super()._connect_failed(exchange, attempts, error)

    def _server_lost(self, exchange: StreamExchange, error: Exception | None) -> None:
        exchange.set_filter_state(self, describe_failure(error, started=False))
        super()._server_lost(exchange, error)

    def _reply(self, exchange: StreamExchange, reply: LocalReply) -> None:
        unavailable, failure = reply.reason is UPSTREAM_UNAVAILABLE, exchange.filter_state(self)
        if isinstance(failure, str) and (unavailable or reply.reason is UPSTREAM_FAILED):
            super()._reply(exchange, self._manager.bad_gateway(failure) if unavailable else reply)
            self._caller.report_bad_response(failure)
        elif unavailable and isinstance(failure, LocalReply):
            super()._reply(exchange, failure)
        elif unavailable:
            self._refuse(exchange)
            self.drain()  # the caller learns the reason when its next connection is refused
        else:
            super()._reply(exchange, reply)
