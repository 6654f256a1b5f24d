# mypy: disable-error-code="explicit-override"
"""Forwards HTTP/2 requests to a cluster: each stream is load balanced separately, on shared connections.

:mod:`proxy.router.attempts` makes the decisions; this module moves the stream between connections. A request that was
not processed (RFC 9113, sections 6.8 and 8.7) and cannot be replayed is reset with REFUSED_STREAM.
"""

from time import monotonic

from h2.errors import ErrorCodes

from proxy.clusters.balancer import Instance
from proxy.clusters.h2_pool import Http2Source
from proxy.errors import ConnectFailed, StreamRefused
from proxy.http.client import Client
from proxy.http.errors import describe_failure
from proxy.http.h2.downstream import GOAWAY_RETRIES_MAX, Http2Connection
from proxy.http.h2.errors import StreamError
from proxy.http.h2.exchange import ReplayBuffer, StreamExchange, Upstream
from proxy.http.h2.fields import FieldList, pairs
from proxy.http.manager import ConnectionManager
from proxy.message.local_reply import ABORTED, APP, DENIED_BY_HEADER, RESPONSE_INTERRUPTED, LocalReply
from proxy.router.attempts import REPLAY_BYTES, Attempts
from proxy.router.route import InstancePicker
from proxy.router.router import Router


class RoutedExchange(StreamExchange):
    """An exchange with its attempts."""

    def __init__(self, owner: RoutedHttp2Connection, stream_id: int, router: Router) -> None:
        super().__init__(owner, owner.client, stream_id)
        self.attempts: Attempts | None = None
        self.router = router
        self.source: Http2Source = router.pools.http2
        """Provides the connections for the request."""

    def admitted(self) -> None:
        """Continue with the request, which has been given a connection slot."""
        assert isinstance(self.owner, RoutedHttp2Connection)
        self.owner.slot_granted(self)


class RoutedHttp2Connection(Http2Connection):
    """A client's connection whose streams go through a router."""

    def __init__(self, manager: ConnectionManager, client: Client, router: Router) -> None:
        self._router = router
        super().__init__(manager, client)

    def _new_exchange(self, stream_id: int) -> StreamExchange:
        return RoutedExchange(self, stream_id, self._router)

    def _route(self, exchange: StreamExchange) -> None:
        assert isinstance(exchange, RoutedExchange)
        router = exchange.router
        picker = self._picker_for(exchange)
        reply = router.admit(exchange.route)
        if reply is not None:
            self._reply(exchange, reply)
            return
        attempts = exchange.attempts = Attempts(router, exchange, picker)
        pools = router.pools_for(self.client.dialed)
        if router.protocol == "tcp":  # the connection is draining after a protocol change, and TCP translates nothing
            exchange.source = pools.http2
        else:
            protocol = exchange.route.protocol if exchange.route is not None else ""
            exchange.source = pools.for_http2(protocol or router.protocol)
        if not exchange.no_body:
            exchange.replay = ReplayBuffer(REPLAY_BYTES)
        if not exchange.source.multiplexes:
            reply = attempts.acquire_slot(exchange)
        if reply is not None:
            self._reply(exchange, reply)
        elif attempts.queued is not None:
            self._update_timeouts(exchange)
        else:
            self._connect(exchange, attempts)

    def _picker_for(self, exchange: StreamExchange) -> InstancePicker | None:
        """Return what picks the instances of a request, unless its route decides."""
        return None

    def slot_granted(self, exchange: RoutedExchange) -> None:
        """Continue with a request that was waiting for a connection slot."""
        assert exchange.attempts is not None
        exchange.attempts.slot_granted()
        if not self._done:
            self.now = monotonic()
            self._connect(exchange, exchange.attempts)
            self.flush()

    def _connect(self, exchange: RoutedExchange, attempts: Attempts) -> None:
        """Start an attempt."""
        instance = attempts.pick()
        if instance is None:
            self._reply(exchange, attempts.no_instance())
            return
        exchange.record_attempt(instance.key, instance.name)
        server = exchange.source.ready(instance)
        if server is not None:
            self._start(exchange, attempts, server)
        elif (reply := attempts.wait_for_connection()) is not None:
            self._reply(exchange, reply)
        else:
            self._update_timeouts(exchange)
            attempts.dial = self._manager.tasks.spawn(self._dial(exchange, attempts, instance, attempts.number))

    async def _dial(self, exchange: RoutedExchange, attempts: Attempts, instance: Instance, number: int) -> None:
        try:
            server = await exchange.source.connect(instance)
        except (ConnectFailed, OSError) as error:
            if attempts.connected(number):
                self.now = monotonic()
                self._connect_failed(exchange, attempts, error)
                self.flush()
            return
        if attempts.connected(number):
            self.now = monotonic()
            self._start(exchange, attempts, server)
            self.flush()
        else:
            exchange.source.release_unused(server)

    def _connect_failed(self, exchange: RoutedExchange, attempts: Attempts, error: Exception) -> None:
        self._continue(exchange, attempts, attempts.connect_failed(error, replayable=exchange.can_be_resent))

    def _start(self, exchange: RoutedExchange, attempts: Attempts, server: Upstream) -> None:
        if self._send(exchange, server):
            attempts.was_sent = True
        else:
            failure = "the connection accepts no more requests"
            self._continue(exchange, attempts, attempts.not_processed(failure, uses_attempt=True))

    def _continue(self, exchange: RoutedExchange, attempts: Attempts, reply: LocalReply | None) -> None:
        """After a failed attempt, send ``reply``, or start the next attempt if ``reply`` is None."""
        if reply is not None:
            self._reply(exchange, reply)
            return
        exchange.rewind()
        if pause_s := attempts.backoff_s():
            self._update_timeouts(exchange)
            attempts.backoff = self._manager.loop.call_later(pause_s, self._after_backoff, exchange, attempts)
        else:
            self._connect(exchange, attempts)

    def _after_backoff(self, exchange: RoutedExchange, attempts: Attempts) -> None:
        if not self._done:
            self.now = monotonic()
            self._connect(exchange, attempts)
            self.flush()

    def _retry_timeout(self, exchange: StreamExchange, expired: int) -> bool:
        assert isinstance(exchange, RoutedExchange)
        attempts = exchange.attempts
        if attempts is None or not attempts.should_retry_timeout(expired, replayable=exchange.can_be_resent):
            return False
        self._continue(exchange, attempts, None)
        return True

    # ExchangeOwner

    def response_began(self, exchange: StreamExchange, status: int, message: FieldList, *, end: bool) -> None:
        assert isinstance(exchange, RoutedExchange)
        attempts = exchange.attempts
        if status >= 200 and attempts is not None:
            grpc_status = message.grpc_status if end else b""
            denier = message.value(DENIED_BY_HEADER) if status >= 400 or grpc_status else b""
            if denier:
                attempts.note_denial(denier)
                message = FieldList([field for field in pairs(message.fields) if field[0] != DENIED_BY_HEADER])
            if attempts.should_retry_status(status, grpc_status, replayable=exchange.can_be_resent):
                self._release_server(exchange, ErrorCodes.CANCEL)
                self._continue(exchange, attempts, None)
                return
            if not exchange.received.grpc:  # the outcome of a gRPC call is known at its end
                attempts.responded(status, grpc_status)
            elif status == 200 and not end:
                attempts.grpc_response_began()
        super().response_began(exchange, status, message, end=end)

    def _response_sent(self, exchange: StreamExchange) -> None:
        if exchange.received.grpc and exchange.origin == APP:
            assert isinstance(exchange, RoutedExchange)
            if exchange.attempts is not None:
                exchange.attempts.responded(exchange.status, exchange.grpc_status)
        super()._response_sent(exchange)

    def not_processed(self, exchange: StreamExchange, *, going_away: bool) -> None:
        assert isinstance(exchange, RoutedExchange)
        attempts = exchange.attempts
        if exchange.response_received:
            exchange.request_forwarded = True
        elif attempts is None or not exchange.can_be_resent:
            self._refuse(exchange)
        else:
            free_retry = going_away and exchange.not_processed_count < GOAWAY_RETRIES_MAX
            exchange.not_processed_count += free_retry
            failure = f"{exchange.instance} accepts no more requests"
            self._continue(exchange, attempts, attempts.not_processed(failure, uses_attempt=not free_retry))

    def server_reset(self, exchange: StreamExchange, code: ErrorCodes | int) -> None:
        assert isinstance(exchange, RoutedExchange)
        attempts = exchange.attempts
        if attempts is not None and attempts.should_retry_reset(replayable=exchange.can_be_resent):
            self._continue(exchange, attempts, None)
        else:
            super().server_reset(exchange, code)

    def _server_lost(self, exchange: StreamExchange, error: Exception | None) -> None:
        assert isinstance(exchange, RoutedExchange)
        attempts = exchange.attempts
        assert attempts is not None
        if isinstance(error, StreamRefused):
            self._continue(exchange, attempts, attempts.refused(error, replayable=exchange.can_be_resent))
            return
        failure = describe_failure(error, started=False)
        stale, exchange.stale_connection = exchange.stale_connection, False
        if not stale:
            attempts.report_lost(failure)
        if attempts.repeatable and exchange.can_be_resent:
            self._continue(exchange, attempts, attempts.retry_lost(failure, may_repeat_instance=True))
        else:
            self._reply(exchange, self._manager.bad_gateway(failure, exchange.service_name("")))

    def _response_interrupted(self, exchange: StreamExchange, error: Exception | None) -> None:
        failure = str(error) if isinstance(error, StreamError) else "the connection to the instance was lost"
        service = exchange.service_name(self._options.service)
        self._end_early(exchange, LocalReply(503, RESPONSE_INTERRUPTED, f"{service!r}: {failure}"))

    def _reply(self, exchange: StreamExchange, reply: LocalReply) -> None:
        if isinstance(exchange, RoutedExchange) and exchange.attempts is not None:
            exchange.attempts.count_if_undelivered(exchange, reply)
        super()._reply(exchange, reply)

    def _record_abort(self, exchange: StreamExchange, origin: str = ABORTED, status: int = 0) -> None:
        if isinstance(exchange, RoutedExchange) and exchange.attempts is not None:
            exchange.attempts.count_if_undelivered(exchange, None)
        super()._record_abort(exchange, origin, status)

    def _exchange_ended(self, exchange: StreamExchange) -> None:
        assert isinstance(exchange, RoutedExchange)
        if exchange.attempts is not None:
            exchange.attempts.close(exchange)
            exchange.source.stream_ended()
