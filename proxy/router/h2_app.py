"""Inbound HTTP/2: streams from the mesh, each authorized, then sent to the app."""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import Final

from h2.errors import ErrorCodes

from proxy.errors import ProxyError
from proxy.http.caller import Caller
from proxy.http.errors import why_unusable
from proxy.http.h2.downstream import GOAWAY_RETRIES_MAX, Http2DownstreamConnection
from proxy.http.h2.errors import StreamError
from proxy.http.h2.fields import FieldList
from proxy.http.h2.head import fields_to
from proxy.http.h2.upstream import Exchange, Http2UpstreamConnection, ReplayBuffer
from proxy.http.local_reply import OwnReply
from proxy.http.manager import NEVER, ConnectionManager
from proxy.http.replies import denial, told
from proxy.mux.core import MuxStream
from proxy.mux.peername import peername_of
from proxy.net.channel import Channel

REPLAY_BYTES: Final = 16 * 1024
"""What is stored of a request's body in case the app goes away without processing it; the caller has to repeat longer
ones."""

STREAMS_BEFORE_SETTINGS: Final = 1
"""Streams that are opened on a connection to the app before it has told its limit. For those beyond it gRPC servers
reset the stream with ENHANCE_YOUR_CALM, and others end the connection: the request may not be sent again."""
_CONNECT_PAUSE_S: Final = 1.0
"""Pause after the app did not take a further connection."""


class InboundHttp2Connection(Http2DownstreamConnection):
    """A connection from the mesh, with its connections to the app.

    An app that limits its concurrent streams gets as many connections as the requests under way need.
    """

    def __init__(self, manager: ConnectionManager, channel: Channel, caller: Caller) -> None:
        self.caller = caller
        self._apps: list[Http2UpstreamConnection] = []
        """Connections to the app that may take requests, the oldest first."""
        self._waiting: dict[int, Exchange] = {}
        """Exchanges that wait until a connection to the app takes them, by the client's stream id."""
        self._delays: dict[int, asyncio.TimerHandle] = {}
        """Go on with requests that faults delay, by the client's stream id."""
        self._delayed = False
        """Whether the request that is being routed has met its injected fault."""
        self._connecting = False
        self._connect_after = 0.0
        """When a further connection may be tried, after the app did not take one."""
        super().__init__(manager, channel, caller.stats, caller.on_done)

    def adopt(self, channel: Channel) -> None:
        """Use an existing connection to the app. Call before any bytes arrive."""
        app = self._new_app()
        self._apps.append(app)
        app.attach(channel)

    def _client_name(self) -> str:
        return self.caller.identity.service

    def _remote_party(self, exchange: Exchange) -> tuple[str, str]:
        return self.caller.source

    def recheck(self) -> int:
        """Authorize each stream under way again and end those that are now denied; return how many.

        A caller that has received nothing of the response gets a 403, and one that speaks gRPC always gets a status.
        """
        ended = 0
        self.now = monotonic()
        for exchange in list(self._exchanges.values()):
            fields = exchange.sent_fields.fields if exchange.sent_fields is not None else []
            sent = next((value for name, value in fields if name == b":path"), b"")
            if self.caller.still_allowed(exchange.head.request(), sent):
                exchange.keep_trailers = False  # trailers come after the decision
            else:
                self._withdraw(exchange)
                ended += 1
        self.flush()
        return ended

    def _withdraw(self, exchange: Exchange) -> None:
        status, text = denial(self._options.service, self.caller.identity)
        if not exchange.status:
            self._reply(exchange, status, text, "denied")
            return
        self._release_server(exchange, ErrorCodes.CANCEL)
        for part in exchange.to_client:
            exchange.waiting_bytes -= part.trailers.size if part.trailers is not None else len(part.data)
        exchange.to_client = []
        if exchange.head.grpc:
            exchange.origin = "denied"
            self._end_grpc(exchange, status, text)
        else:
            self._count(exchange, 0, "cut")
            self._client.reset(exchange.client_stream_id, ErrorCodes.CANCEL)
            self._remove(exchange)

    def _route(self, exchange: Exchange) -> None:
        head = exchange.head
        request = head.request()
        trace = exchange.trace
        if trace is not None:
            trace.peer = peername_of(self._client.channel)
        decision = self.caller.admit(request, self._manager, self.now, delayed=self._delayed)
        if isinstance(decision, OwnReply):
            self._reply_or_delay(exchange, decision)
            return
        target = head.target
        if decision.permissions:
            target = request.forward_target.encode("latin-1")
            exchange.keep_trailers = False
        fields = head.sent(target, self.caller.header, decision.edit)
        if trace is not None:
            fields = FieldList(trace.fields(fields.fields))
        if self._options.host or self._options.secure:
            fields = fields_to(self._options.host, self._options.secure, fields.fields)
        exchange.sent_fields = fields
        if not exchange.no_body:
            exchange.replay = ReplayBuffer(REPLAY_BYTES)
        self._launch(exchange)

    def _reply_or_delay(self, exchange: Exchange, reply: OwnReply) -> None:
        if reply.delay_s:
            delay = self._manager.loop.call_later(reply.delay_s, self._after_delay, exchange, reply)
            self._delays[exchange.client_stream_id] = delay
            return
        self._retry_after_s = reply.wait_s
        if reply.for_outsiders:
            super()._reply(exchange, reply.status, reply.text, reply.origin)
        else:
            self._reply(exchange, reply.status, reply.text, reply.origin)

    def _after_delay(self, exchange: Exchange, fault: OwnReply) -> None:
        """Go on with a request that a fault has delayed; what holds now decides on it."""
        self._delays.pop(exchange.client_stream_id, None)
        if exchange.over or self._done:
            return
        self.now = monotonic()
        if fault.status:
            self._reply(exchange, fault.status, fault.text, fault.origin)
        else:
            self._delayed = True
            self._route(exchange)
            self._delayed = False
        self.flush()

    def _reply(self, exchange: Exchange, status: int, error: str, origin: str) -> None:
        super()._reply(exchange, status, told(status, error, exchange.head.fields), origin)

    def _end_grpc(self, exchange: Exchange, status: int, text: str) -> None:
        super()._end_grpc(exchange, status, told(status, text, exchange.head.fields))

    def _request_progress(self, exchange: Exchange) -> None:
        limit_s = self._options.response_timeout_s
        if limit_s and exchange.complete_at != NEVER and exchange.deadline == NEVER:
            self._set_deadline(exchange, exchange.complete_at + limit_s)

    # To the app

    def _new_app(self) -> Http2UpstreamConnection:
        return Http2UpstreamConnection(
            linger_s=self._options.linger_s,
            list_bytes_max=self._options.response_head_bytes_max,
            settings_timeout_s=self._options.greeting_timeout_s,
            on_end=self._app_ended,
            on_settings=self._launch_waiting,
            streams_before_settings=STREAMS_BEFORE_SETTINGS,
        )

    def _launch(self, exchange: Exchange) -> None:
        """Send a request to the app. If no connection takes it, it waits for one, or until one knows its limit."""
        awaited = self._connecting or (self.now < self._connect_after and len(self._apps) > 0)
        for app in self._apps:
            if app.takes_requests:
                if self._send(exchange, app):
                    return
                self._unflushed.add(app)  # its stream ids are used up
            elif not app.settings_known and not app.closed and not app.going_away:
                awaited = True
            elif app.takes_none:
                self._refuse(exchange)
                return
        self._waiting[exchange.client_stream_id] = exchange
        if not awaited:
            self._connecting = True
            self._manager.tasks.spawn(self._connect())

    def _launch_waiting(self) -> None:
        """Send the requests that wait, as far as connections take them."""
        if self._waiting:
            waiting, self._waiting = self._waiting, {}
            for exchange in waiting.values():
                if not exchange.over:
                    self._launch(exchange)

    def flush(self) -> None:
        if self._waiting and not self._connecting and not self._done:
            self._launch_waiting()
        super().flush()

    def _exchange_ended(self, exchange: Exchange) -> None:
        # A cancelled request is released at once: the app may stay silent for as long as it likes.
        self._waiting.pop(exchange.client_stream_id, None)
        if self._delays and (delay := self._delays.pop(exchange.client_stream_id, None)) is not None:
            delay.cancel()

    async def _connect(self) -> None:
        app = self._new_app()
        problem = ""
        try:
            async with asyncio.timeout(self._options.dial_timeout_s or None):
                app.endpoint.channel = await self.caller.dial(app.endpoint)
        except TimeoutError:
            problem = "did not take the connection in time"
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
            self._apps.append(app)
            self._unflushed.add(app)
            self._launch_waiting()
            self.flush()
            return
        if any(each.exchanges for each in self._apps):
            self._connect_after = self.now + _CONNECT_PAUSE_S  # the requests wait for a stream of another connection
            return
        waiting, self._waiting = self._waiting, {}
        for exchange in waiting.values():
            if exchange.over:
                continue
            if isinstance(self._client.channel, MuxStream):
                # The app of another instance may be reachable; the caller learns that ours is not when it opens its
                # next connection.
                self._refuse(exchange)
            else:
                self._reply(exchange, 503, f"{self._options.service!r} {problem}", "app-down")
        if isinstance(self._client.channel, MuxStream):
            self.drain()
        self.flush()

    def not_processed(self, exchange: Exchange, *, going_away: bool) -> None:
        if exchange.response_received:  # the app answered nevertheless; the response goes to the client
            exchange.request_ended = True
            return
        exchange.not_processed_count += 1
        if exchange.not_processed_count <= GOAWAY_RETRIES_MAX and exchange.can_be_resent:
            exchange.rewind()
            self._launch(exchange)
        else:
            self._refuse(exchange)

    def server_ended(self, exchange: Exchange, error: Exception | None) -> None:
        if isinstance(error, StreamError):  # a lost connection is logged once, by the connection
            self._manager.burst_log.warning(f"app of {self._options.service!r}: {error}")
        super().server_ended(exchange, error)

    def _server_lost(self, exchange: Exchange, error: Exception | None) -> None:
        reason = why_unusable(error, began=False)
        self._reply(exchange, 502, self._manager.unusable(reason), "app-down")
        self._manager.on_unusable(self.caller.identity.service, reason)

    def _app_ended(self, app: Http2UpstreamConnection, error: Exception | None) -> None:
        if app in self._apps:
            self._apps.remove(app)
        if error is not None:
            self._manager.burst_log.warning(f"app of {self._options.service!r}: {error}")
        if self._waiting and not self._done:
            self._launch_waiting()

    def _finish(self) -> None:
        if self._done:
            return
        busy = {app for app in self._apps if app.exchanges}
        super()._finish()
        for app in self._apps:  # they refer to this object
            if app in busy:
                app.endpoint.cut()
            else:
                app.endpoint.close()
        self._apps = []
        self._waiting.clear()
