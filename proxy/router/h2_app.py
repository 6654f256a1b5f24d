# mypy: disable-error-code="explicit-override"
"""Forwards HTTP/2 requests to the app behind this proxy, on connections that belong to the client's connection."""

import asyncio
from time import monotonic
from typing import Final

from proxy.errors import ProxyError
from proxy.http.errors import describe_failure
from proxy.http.h2.downstream import GOAWAY_RETRIES_MAX, Http2Connection
from proxy.http.h2.errors import StreamError
from proxy.http.h2.exchange import ReplayBuffer, StreamExchange
from proxy.http.h2.upstream import Http2UpstreamConnection
from proxy.http.manager import ConnectionManager
from proxy.message.local_reply import UPSTREAM_UNAVAILABLE, LocalReply
from proxy.mux.core import MuxStream
from proxy.net.channel import Channel
from proxy.router.app_client import AppClient, app_timeouts

REPLAY_BYTES: Final = 16 * 1024
"""Bytes of a request body that are buffered for replay, in case the app goes away without processing it. The caller
has to retry longer requests."""

STREAMS_BEFORE_SETTINGS: Final = 1
"""How many streams may be opened on a connection before the app announces its stream limit. Beyond that limit, gRPC
servers reset the stream with ENHANCE_YOUR_CALM and other servers close the connection, so the request cannot be
retried."""
_CONNECT_PAUSE_S: Final = 1.0
"""Backoff after an additional connection to the app has failed."""


class AppHttp2Connection(Http2Connection):
    """A connection from the mesh, with its connections to the app.

    An app that limits its concurrent streams gets as many connections as the requests in flight need.
    """

    def __init__(self, manager: ConnectionManager, client: AppClient) -> None:
        self._caller = client
        self._app_connections: list[Http2UpstreamConnection] = []
        """Connections to the app that may accept requests, oldest first."""
        self._waiting: dict[int, StreamExchange] = {}
        """Exchanges that wait for a connection to the app, by the client's stream id."""
        self._connecting = False
        self._connect_after = 0.0
        """The earliest time to try an additional connection after one has failed."""
        super().__init__(manager, client)

    def adopt(self, channel: Channel) -> None:
        """Use an existing connection to the app. Call before any bytes arrive."""
        app = self._new_app()
        self._app_connections.append(app)
        app.attach(channel)

    def _route(self, exchange: StreamExchange) -> None:
        exchange.timeouts = app_timeouts(self._manager.options, self.now)
        if not exchange.no_body:
            exchange.replay = ReplayBuffer(REPLAY_BYTES)
        self._dispatch(exchange)

    # To the app

    def _new_app(self) -> Http2UpstreamConnection:
        return Http2UpstreamConnection(
            list_bytes_max=self._options.response_head_bytes_max,
            settings_timeout_s=self._options.settings_timeout_s,
            memory=self._manager.memory,
            on_end=self._app_ended,
            on_settings=self._dispatch_waiting,
            streams_before_settings=STREAMS_BEFORE_SETTINGS,
        )

    def _dispatch(self, exchange: StreamExchange) -> None:
        """Send a request to the app, or queue it until a connection has room or learns its stream limit."""
        connection_expected = self._connecting or (self.now < self._connect_after and len(self._app_connections) > 0)
        for app in self._app_connections:
            if app.has_many_resets_for_app:
                app.going_away = True
                self._unflushed.add(app)
            elif app.accepts_requests:
                if self._send(exchange, app):
                    return
                self._unflushed.add(app)  # its stream ids are used up
            elif not app.settings_known and not app.closed and not app.going_away:
                connection_expected = True
            elif app.allows_no_streams:
                self._refuse(exchange)
                return
        self._waiting[exchange.client_stream_id] = exchange
        self._update_timeouts(exchange)
        if not connection_expected:
            self._connecting = True
            self._manager.tasks.spawn(self._connect())

    def _dispatch_waiting(self) -> None:
        """Send as many queued requests as the connections have room for."""
        if self._waiting:
            waiting, self._waiting = self._waiting, {}
            for exchange in waiting.values():
                if not exchange.finished:
                    self._dispatch(exchange)

    def flush(self) -> None:
        if self._waiting and not self._connecting and not self._done:
            self._dispatch_waiting()
        super().flush()

    def _exchange_ended(self, exchange: StreamExchange) -> None:
        # A cancelled request is released at once: the app may never respond.
        self._waiting.pop(exchange.client_stream_id, None)

    async def _connect(self) -> None:
        app = self._new_app()
        problem = ""
        try:
            async with asyncio.timeout(self._manager.options.dial_timeout_s or None):
                app.endpoint.channel = await self._caller.dial(app.endpoint)
        except TimeoutError:
            problem = "did not accept the connection in time"
        except (OSError, ProxyError) as error:
            problem = "cannot be reached"
            self._manager.burst_log.warning(f"app of {self._options.service!r} cannot be reached: {error}")
        if app.closed and not problem:
            problem = "closed the connection"
        self._connecting = False
        self.now = monotonic()
        if problem or self._done:
            app.endpoint.close()
        else:
            self._app_connections.append(app)
            self._unflushed.add(app)
            self._dispatch_waiting()
            self.flush()
            return
        if any(item.exchanges for item in self._app_connections):
            self._connect_after = self.now + _CONNECT_PAUSE_S  # the requests wait for a stream of another connection
            return
        waiting, self._waiting = self._waiting, {}
        for exchange in waiting.values():
            if exchange.finished:
                continue
            if isinstance(self._endpoint.channel, MuxStream):
                # Let the caller retry, because another instance may be reachable. Its next connection to this
                # instance will report that the app is down.
                self._refuse(exchange)
            else:
                self._reply(exchange, LocalReply(503, UPSTREAM_UNAVAILABLE, f"{self._options.service!r} {problem}"))
        if isinstance(self._endpoint.channel, MuxStream):
            self.drain()
        self.flush()

    def _reply(self, exchange: StreamExchange, reply: LocalReply) -> None:
        is_mux = isinstance(self._endpoint.channel, MuxStream)
        super()._reply(exchange, reply if is_mux else reply.marked_for_envoy())

    def not_processed(self, exchange: StreamExchange, *, going_away: bool) -> None:
        if exchange.response_received:  # the app responded nevertheless; the response goes to the client
            exchange.request_forwarded = True
            return
        exchange.not_processed_count += 1
        if exchange.not_processed_count <= GOAWAY_RETRIES_MAX and exchange.can_be_resent:
            exchange.rewind()
            self._dispatch(exchange)
        else:
            self._refuse(exchange)

    def server_ended(self, exchange: StreamExchange, error: Exception | None) -> None:
        if isinstance(error, StreamError):  # a lost connection is logged once, by the connection
            self._manager.burst_log.warning(f"app of {self._options.service!r}: {error}")
        super().server_ended(exchange, error)

    def _server_lost(self, exchange: StreamExchange, error: Exception | None) -> None:
        failure = describe_failure(error, started=False)
        self._reply(exchange, self._manager.bad_gateway(failure))
        self._caller.report_bad_response(failure)

    def _app_ended(self, app: Http2UpstreamConnection, error: Exception | None) -> None:
        if app in self._app_connections:
            self._app_connections.remove(app)
        if error is not None:
            self._manager.burst_log.warning(f"app of {self._options.service!r}: {error}")
        if self._waiting and not self._done:
            self._dispatch_waiting()

    def _finish(self) -> None:
        if self._done:
            return
        busy = {app for app in self._app_connections if app.exchanges}
        super()._finish()
        for app in self._app_connections:  # break the reference cycles
            if app in busy:
                app.endpoint.terminate()
            else:
                app.endpoint.close()
        self._app_connections = []
        self._waiting.clear()
