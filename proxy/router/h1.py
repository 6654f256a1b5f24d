# mypy: disable-error-code="explicit-override"
"""Forwards HTTP/1.1 requests to a cluster: each is load balanced separately, on pooled connections.

:mod:`proxy.router.attempts` makes the decisions; this module moves the request between connections.
"""

from typing import Final

from proxy.clusters.balancer import Instance, Key
from proxy.clusters.h1_pool import Http1Source
from proxy.errors import ConnectFailed, StreamRefused
from proxy.http.client import Client
from proxy.http.errors import DiscardedResponse
from proxy.http.exchange import Exchange
from proxy.http.h1.downstream import Http1Connection
from proxy.http.h1.head import Http1Response
from proxy.http.h1.parser import Message
from proxy.http.h1.upstream import UpstreamConnection
from proxy.http.manager import ConnectionManager
from proxy.message.local_reply import BAD_REQUEST, DENIAL_MARK, DENIED_BY_HEADER, LocalReply
from proxy.mux.core import MuxStream
from proxy.net.channel import Data
from proxy.router.attempts import REPLAY_BYTES, Attempts
from proxy.router.route import InstancePicker
from proxy.router.router import Router
from raftstate.model.proxy.plan import PEER_HTTP2

_GRPC_NEEDS_HTTP2: Final = LocalReply(505, BAD_REQUEST, "this is a gRPC service, which requires HTTP/2")
_NO_TUNNELS: Final = LocalReply(405, BAD_REQUEST, "CONNECT is not supported for a service that speaks HTTP/2")


def _prepare_for_http2(exchange: Exchange, protocol: str) -> LocalReply | None:
    """Drop the request's ``Upgrade``, which HTTP/2 lacks. Return a reply if the request is untranslatable."""
    if protocol == "grpc" and not exchange.trailers_in_body:
        return _GRPC_NEEDS_HTTP2
    exchange.upgrade = b""
    return _NO_TUNNELS if exchange.method == b"CONNECT" else None


class RoutedHttp1Connection(Http1Connection):
    """A client's connection whose requests go through a router."""

    def __init__(self, manager: ConnectionManager, client: Client, router: Router) -> None:
        super().__init__(manager, client, replay_bytes_max=REPLAY_BYTES)
        self._router = router
        self._attempts: Attempts | None = None
        self._pools = router.pools_for(client.dialed)
        self._source: Http1Source = self._pools.http1
        """Provides the connections for the active request."""
        self._pinned: Key | None = None
        """The instance that the client is pinned to after connection-based authentication."""

    def _route(self, message: Message, exchange: Exchange) -> None:
        router = self._router
        protocol = exchange.route.protocol if exchange.route is not None else ""
        if exchange.upgrade and protocol == PEER_HTTP2:
            protocol = ""  # it cannot be translated, and most HTTP/2 servers also accept HTTP/1.1
        self._source = self._pools.for_http1(protocol)
        reply = _prepare_for_http2(exchange, protocol) if self._source is not self._pools.http1 else None
        picker = self._picker_for(exchange)
        reply = reply or router.admit(exchange.route)
        if reply is not None:
            self._reply(reply)
            return
        self._attempts = Attempts(router, exchange, picker)
        self._start_forwarding(message, exchange)

    def _picker_for(self, exchange: Exchange) -> InstancePicker | None:
        """Return what picks the instances of a request, unless its route decides."""
        return None

    def _connect(self, message: Message) -> None:
        attempts = self._attempts
        assert attempts is not None
        # A translated request is a stream of an HTTP/2 connection, whose pool applies the connection limit.
        reply = attempts.acquire_slot(self) if self._source is self._pools.http1 else None
        if reply is not None:
            self._reply(reply)
            return
        if attempts.queued is not None:
            self._connecting = True
            return
        if self._server is not None:
            instance = attempts.pick_same(self._pinned) if self._pinned is not None else None
            if instance is not None:
                self._start_attempt(message, attempts, instance, self._server)
                return
            self._drop_server()
        instance = attempts.pick()
        if instance is None:
            self._reply(attempts.no_instance())
        else:
            self._start_attempt(message, attempts, instance, self._source.ready(instance, self))

    def admitted(self) -> None:
        """Continue with the active request, which has been given a connection slot."""
        message, attempts = self._active, self._attempts
        assert attempts is not None
        attempts.slot_granted()
        if message is not None:
            self._connecting = False
            self._connect(message)
            self._advance()

    def _half_close_upstream(self) -> None:
        super()._half_close_upstream()
        if self._attempts is not None:
            if self._exchange is not None and self._exchange.is_abandoned:
                self._attempts.count_abandoned()
            self._attempts.report_if_abandoned()
            self._attempts.allow_displacement(self._displaced)

    def _displaced(self, reply: LocalReply) -> None:
        self._reply(reply, close=True)

    def _start_attempt(
        self, message: Message, attempts: Attempts, instance: Instance, server: UpstreamConnection | None
    ) -> None:
        """Send the request on ``server``, or on a connection that is still to be established."""
        assert self._exchange is not None
        self._exchange.record_attempt(instance.key, instance.name)
        if server is not None:
            attempts.was_sent = True
            self._send(message, server)
        elif (reply := attempts.wait_for_connection()) is not None:
            self._reply(reply)
        else:
            self._connecting = True
            attempts.dial = self._manager.tasks.spawn(self._dial(message, attempts, instance, attempts.number))

    async def _dial(self, message: Message, attempts: Attempts, instance: Instance, number: int) -> None:
        server: UpstreamConnection | None = None
        try:
            server = await self._source.connect(instance, self)
            if server.lost:
                raise ConnectFailed("lost", "the connection was lost immediately")
        except (ConnectFailed, OSError) as error:
            if attempts.connected(number):
                self._connecting = False
                self._continue(message, attempts.connect_failed(error, replayable=self._replay is not None))
            return
        if attempts.connected(number):
            attempts.was_sent = True
            self._send(message, server)
            self._advance()
        else:
            server.close()

    def _continue(self, message: Message, reply: LocalReply | None) -> None:
        """After a failed attempt, send ``reply``, or start the next attempt if ``reply`` is None."""
        if reply is None:
            self._next_attempt(message)
        else:
            self._reply(reply)
        self._advance()

    def _next_attempt(self, message: Message) -> None:
        attempts = self._attempts
        assert attempts is not None
        if pause_s := attempts.backoff_s():
            self._connecting = True
            attempts.backoff = self._manager.loop.call_later(pause_s, self._after_backoff, message)
        else:
            self._connect(message)

    def _after_backoff(self, message: Message) -> None:
        if message is self._active and not self._done:
            self._connecting = False
            self._connect(message)
            self._advance()

    def _should_discard(self, head: Http1Response) -> bool:
        attempts = self._attempts
        if attempts is None:
            return False
        attempts.response_began()
        denier = head.headers.first(DENIED_BY_HEADER) if head.status >= 400 else None
        if denier:
            attempts.note_denial(denier)
            head.headers = head.headers.without(DENIAL_MARK)
        return attempts.should_retry_status(head.status, b"", replayable=self._replay is not None)

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        if server is self._server and self._attempts is not None:
            self._attempts.responded(101)
        super().response_switched(server, rest)

    def _retry(self, server: UpstreamConnection, error: Exception | None, message: Message) -> bool:
        attempts, replayable = self._attempts, self._replay is not None
        if attempts is None:
            return False
        if isinstance(error, DiscardedResponse):
            self._continue(message, None)
            return True
        if isinstance(error, StreamRefused):
            self._continue(message, attempts.refused(error, replayable=replayable))
            return True
        failure = str(error) if error else "the connection was closed"
        stale = server.request_count > 1  # an idle connection had ended, so the instance may be healthy
        if not stale:
            attempts.report_lost(failure)
        unsent = isinstance(server.channel, MuxStream) and not server.channel.data_sent
        if server.response_began or not replayable or not (unsent or attempts.repeatable):
            return False
        self._continue(message, attempts.retry_lost(failure, may_repeat_instance=stale))
        return True

    def _retry_timeout(self, message: Message, expired: int) -> bool:
        attempts = self._attempts
        if attempts is None or not attempts.should_retry_timeout(expired, replayable=self._replay is not None):
            return False
        self._next_attempt(message)
        return True

    def _release_server(self, server: UpstreamConnection, status: int) -> None:
        attempts = self._attempts
        instance = attempts.instance if attempts is not None else None
        if attempts is None or instance is None:
            return
        attempts.responded(status)
        if self._connection_auth and self._server is not None:
            self._pinned = instance.key
        else:
            self._server = None
            if not server.lost:
                if self._client_full:
                    server.channel.resume_reading()  # nothing else would, and its next request would stall
                self._source.put_idle(instance, server)

    def _reply(self, reply: LocalReply, *, close: bool = False) -> None:
        self._count_if_undelivered(reply)
        super()._reply(reply, close=close)

    def _record_end(self, status: int, origin: str) -> None:
        self._count_if_undelivered(None)
        super()._record_end(status, origin)

    def _count_if_undelivered(self, reply: LocalReply | None) -> None:
        attempts, exchange = self._attempts, self._exchange
        if attempts is not None and exchange is not None and self._active is not None:
            attempts.count_if_undelivered(exchange, reply)

    def _close_exchange(self) -> None:
        exchange = self._exchange
        super()._close_exchange()
        attempts, self._attempts = self._attempts, None
        if attempts is not None:
            assert exchange is not None
            attempts.close(exchange)


class TranslatedHttp1Connection(RoutedHttp1Connection):
    """A connection whose requests are sent as HTTP/2, whatever their routes specify."""

    def _connect(self, message: Message) -> None:
        self._source = self._pools.for_http1("http2")
        super()._connect(message)
