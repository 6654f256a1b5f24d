"""Downstream connections of HTTP/2, with their exchanges until each has ended.

Received bytes are acknowledged to their sender only once they have been sent on, so an exchange holds at most one
flow-control window in each direction.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from time import monotonic
from typing import Final

from h2.errors import ErrorCodes

from proxy.errors import ProxyError
from proxy.http.errors import BadRequest
from proxy.http.h2.core import Http2Core
from proxy.http.h2.endpoint import STREAMS_MAX, Http2Endpoint
from proxy.http.h2.errors import Http2Error
from proxy.http.h2.events import (
    DataReceived,
    Event,
    GoAwayReceived,
    PingAcknowledged,
    PingReceived,
    RequestReceived,
    ResponseReceived,
    SettingsReceived,
    StreamReset,
    TrailersReceived,
    WindowUpdated,
)
from proxy.http.h2.fields import FieldList
from proxy.http.h2.head import RequestHead, forwarded, grpc_ending, grpc_status_of, local_reply, read_request
from proxy.http.h2.upstream import Exchange, ExchangeOwner, Http2UpstreamConnection, Part, add_data, pump
from proxy.http.manager import NEVER, ConnectionManager
from proxy.http.options import HttpCounters, HttpStats
from proxy.net.channel import Channel

log = logging.getLogger("lictor.proxy.http")

ANSWERED_EARLY_MAX: Final = 16
"""Streams that may stay open for uploads that were answered early; beyond it the oldest is reset."""
GOAWAY_RETRIES_MAX: Final = 8
"""How often a request may be sent to a server that answers it with GOAWAY. A server that closes its connections after
a few requests turns away everything that is under way at that moment, so with much under way some requests meet
several such closes."""

IDLE_FRAMES_S: Final = 10.0
IDLE_FRAMES_SHARE: Final = 10
"""So many of them are in order for each frame with fields or data. Clients that measure their line send a ping for
each."""


class Http2DownstreamConnection(ExchangeOwner):
    """Connection on which a client sends requests. Subclasses choose where they go: :meth:`_route` and the methods
    after it."""

    resets_max = 200
    """Streams that a client may reset while they are more than half of those it opened; beyond that it is cut off
    (CVE-2023-44487)."""
    idle_frames_max = 0
    """Frames without fields or data (settings, pings, priorities, windows, empty data) that a client may send within
    :data:`IDLE_FRAMES_S`, however little else there is; 0: any number."""

    def __init__(
        self,
        manager: ConnectionManager,
        channel: Channel,
        stats: HttpStats,
        on_done: Callable[[], None] | None,
        *,
        streams_max: int = STREAMS_MAX,
    ) -> None:
        self.now = monotonic()
        self._manager = manager
        self._options = manager.options
        self._stats = stats
        self._on_done = on_done
        self._exchanges: dict[int, Exchange] = {}
        """By the client's stream id."""
        self._answered_early: list[int] = []
        """Streams whose client may still send of a request that has its response."""
        self._retry_after_s = 0
        """When the client may ask again, as the next reply of our own says; 0: it says nothing."""
        self._unflushed: set[Http2UpstreamConnection] = set()
        """Upstream connections that may have something to send."""
        self._opened = self._resets = 0
        self._judged_at = self.now
        """Since when the client's idle frames are counted."""
        self._windows_grew = False
        """The connection's window or the initial window changed: after the batch of events every stream is tried
        once."""
        self._draining = False
        """The client was asked to open no more streams; the connection ends with the last one."""
        self._client_knows = False
        """The client has seen that; streams that it opens nevertheless are refused."""
        self._done = False
        self.deadline = self._idle_deadline()
        self._client = Http2Endpoint(
            client=False,
            linger_s=manager.options.linger_s,
            list_bytes_max=manager.options.head_bytes_max,
            settings_timeout_s=manager.options.greeting_timeout_s,
            streams_max=streams_max,
            on_events=self._client_events,
            on_end=self._client_ended,
            on_writable=self._client_writable,
        )
        self._client.channel = channel
        channel.peer = self._client
        manager.add(self)
        self._client.flush()

    # Hooks for subclasses

    def _client_name(self) -> str:
        """Return the name of the client for log lines."""
        raise NotImplementedError

    def _remote_party(self, exchange: Exchange) -> tuple[str, str]:
        """Return service and instance of the remote party."""
        raise NotImplementedError

    def _new_exchange(self, stream_id: int) -> Exchange:
        """Return the exchange for a new stream."""
        return Exchange(self, stream_id, self.now)

    def _route(self, exchange: Exchange) -> None:
        """Choose an upstream connection for a new request and send it there, now or later."""
        raise NotImplementedError

    def _server_lost(self, exchange: Exchange, error: Exception | None) -> None:
        """Handle the loss of the upstream connection before a response began."""
        raise NotImplementedError

    def _exchange_ended(self, exchange: Exchange) -> None:
        """Release what belongs to an exchange that has ended."""

    def _edit_response(self, exchange: Exchange, message: FieldList) -> FieldList:
        """Return the response's fields as the client gets them."""
        return message

    def _request_progress(self, exchange: Exchange) -> None:
        """Note that more of the request was received, or all of it."""

    def _timed_out(self, exchange: Exchange) -> None:
        """Handle an exchange whose deadline has passed."""
        text = f"{self._options.service!r} did not answer in time"
        if exchange.status:
            self._release_server(exchange, ErrorCodes.CANCEL)
            self._end_early(exchange, 504, text)
        else:
            self._reply(exchange, 504, text, "timeout")

    # For the connection's owner

    @property
    def receiver(self) -> Channel:
        """The channel that takes the client's bytes."""
        return self._client

    def cut(self, error: Exception | None = None) -> None:
        """Drop both connections at once, with everything under way."""
        if not self._done:
            self._client.cut(error)
            self._finish()

    def drain(self) -> None:
        """Ask the client to open no more streams, serve those that it opens before it knows, and end with the
        last."""
        if not self._draining and not self._done:
            self._draining = True
            self.now = monotonic()
            self._client.drain()
            if not self._exchanges:
                self._await_client()

    def retire(self) -> None:
        """As :meth:`drain`, by which no request is lost in HTTP/2."""
        self.drain()

    def _await_client(self) -> None:
        """Give the client a moment to acknowledge that we are draining."""
        due = self.now + self._options.linger_s
        if due < self.deadline:
            self.deadline = due
            self._manager.note_deadline(due)

    def expire(self) -> None:
        """End exchanges whose deadline has passed, or the connection when it was idle for too long."""
        now = self.now = monotonic()
        late = [each for each in self._exchanges.values() if each.deadline <= now]
        for exchange in late:
            if not exchange.over:
                self._timed_out(exchange)
        idle = not late and not self._exchanges
        if idle and self._draining:
            self._client_knows = True  # or it answers nothing any more
        self.flush()
        if self._done:
            return
        if idle:
            self.drain()
        elif self._exchanges:
            self.deadline = min([each.deadline for each in self._exchanges.values()])

    def _set_deadline(self, exchange: Exchange, deadline: float) -> None:
        """Set the time at which :meth:`_timed_out` is called."""
        exchange.deadline = deadline
        if deadline < self.deadline:
            self.deadline = deadline
            self._manager.note_deadline(deadline)

    # Events of the client's connection

    def _client_events(self, endpoint: Http2Endpoint, events: list[Event]) -> None:
        self.now = monotonic()
        core = endpoint.core
        if core.idle_frames > self.idle_frames_max > 0 and self._floods(core):
            return
        try:
            for event in events:
                self._client_event(event)
                if self._done:
                    return
            if self._windows_grew:
                self._windows_grew = False
                for exchange in list(self._exchanges.values()):
                    self._pump_to_client(exchange)
            self.flush()
        except Exception as error:  # a bug here must end this connection, not the session that carries others
            log.exception("an HTTP/2 connection of %s is cut", self._client_name())
            self.cut(error)

    def _floods(self, core: Http2Core) -> bool:
        """Whether the client sends frames for their own sake; then it is cut off."""
        if self.now - self._judged_at < IDLE_FRAMES_S and core.idle_frames > IDLE_FRAMES_SHARE * core.used_frames:
            text = f"{self._client_name()} sends little but empty frames, settings and pings; cut off"
            self._manager.burst_log.warning(text)
            self._client.go_away(ErrorCodes.ENHANCE_YOUR_CALM)
            self.cut()
            return True
        core.idle_frames = core.used_frames = 0
        self._judged_at = self.now
        return False

    def _client_event(self, event: Event) -> None:
        if isinstance(event, RequestReceived):
            self._request(event)
        elif isinstance(event, DataReceived):
            exchange = self._exchanges.get(event.stream_id)
            if exchange is None:
                self._client.acknowledge(event.stream_id, event.flow)
            else:
                self._request_data(exchange, event)
        elif isinstance(event, TrailersReceived):
            exchange = self._exchanges.get(event.stream_id)
            if exchange is not None:
                if exchange.keep_trailers:
                    trailers = forwarded(event.message, response=False)
                    exchange.waiting_bytes += trailers.size
                    exchange.to_server.append(Part(b"", 0, end=True, trailers=trailers))
                else:
                    exchange.to_server.append(Part(b"", 0, end=True))
                exchange.complete_at = self.now
                self._request_progress(exchange)
                self._pump_to_server(exchange)
        elif isinstance(event, WindowUpdated):
            if not event.stream_id:
                self._windows_grew = True
            else:
                exchange = self._exchanges.get(event.stream_id)
                if exchange is not None:
                    self._pump_to_client(exchange)
        elif isinstance(event, StreamReset):
            self._client_reset(event)
        elif isinstance(event, SettingsReceived | PingReceived):
            if not self._client.count_control_frame():
                self.cut(ProxyError("client makes us answer but reads nothing"))
                return
            if isinstance(event, SettingsReceived) and event.windows:
                self._windows_grew = True
        elif isinstance(event, PingAcknowledged):
            self._client_knows = self._draining
        elif isinstance(event, GoAwayReceived):
            self._draining = self._client_knows = True

    def _client_reset(self, event: StreamReset) -> None:
        exchange = self._exchanges.get(event.stream_id)
        if exchange is None and not event.text:
            return  # it has its response
        self._resets += 1
        if event.text:
            self._manager.burst_log.warning(f"a request of {self._client_name()} is refused: {event.text}")
        if exchange is not None:
            self._count(exchange, 0, "malformed" if event.text else "cut")
            self._release_server(exchange, ErrorCodes.CANCEL if event.text else event.code)
            self._remove(exchange)
        elif event.text:
            self._count(self._new_exchange(event.stream_id), 0, "malformed")
        if self._resets > self.resets_max and self._resets * 2 > self._opened:
            self._manager.burst_log.warning(f"{self._client_name()} resets streams faster than it uses them; cut off")
            self._client.go_away(ErrorCodes.ENHANCE_YOUR_CALM)
            self.cut()

    def _request(self, event: RequestReceived) -> None:
        self._opened += 1
        if not self._exchanges:
            self.deadline = NEVER
        exchange = self._exchanges[event.stream_id] = self._new_exchange(event.stream_id)
        if event.end:
            exchange.no_body = True
            exchange.complete_at = self.now
        message = event.message
        head = message.request
        if not isinstance(head, RequestHead):
            try:
                head = message.request = read_request(message)
            except BadRequest as error:
                self._reply(exchange, error.status, str(error), "malformed")
                return
        exchange.head = head
        memory = self._manager.memory
        if self._client_knows or memory.scarce:
            self._refuse(exchange)
            return
        exchange.head_bytes = message.size
        self._account(exchange)
        if not exchange.over:
            tracer = self._manager.tracer
            if tracer is not None:
                exchange.trace = tracer.begin(head.fields, head.authority)
            if event.end:
                self._request_progress(exchange)
            self._route(exchange)

    def _request_data(self, exchange: Exchange, event: DataReceived) -> None:
        data = event.data
        size = len(data)
        if event.end:
            exchange.complete_at = self.now
        elif not size:
            self._client.acknowledge(exchange.client_stream_id, event.flow)
            return
        server = exchange.server
        if (
            server is not None
            and not exchange.to_server
            and server.endpoint.send_whole(exchange.server_stream_id, data, end=event.end)
        ):
            # The common case: nothing waits.
            self._unflushed.add(server)
            self._client.acknowledge(exchange.client_stream_id, event.flow)
            if exchange.replay is not None:
                exchange.replay.add(data, end=event.end)
            if event.end:
                exchange.request_ended = True
            self._account(exchange)
        else:
            add_data(exchange.to_server, data, event.flow, end=event.end)
            exchange.waiting_bytes += size
            self._pump_to_server(exchange)
        if not exchange.over:
            self._request_progress(exchange)

    def _client_ended(self, endpoint: Http2Endpoint, error: Exception | None) -> None:
        if isinstance(error, Http2Error):
            self._manager.burst_log.warning(f"an HTTP/2 connection of {self._client_name()} is ended: {error}")
        self.now = monotonic()
        self._finish()

    def _client_writable(self, endpoint: Http2Endpoint) -> None:
        self.now = monotonic()
        for exchange in list(self._exchanges.values()):
            self._pump_to_client(exchange)
        self.flush()

    # To and from the server

    def _send(self, exchange: Exchange, server: Http2UpstreamConnection) -> bool:
        """Open a stream for the exchange and send what was received of it; return False when no stream can be
        opened."""
        fields = exchange.sent_fields
        assert fields is not None
        if not server.open(exchange, fields, end=exchange.no_body):
            return False
        self._unflushed.add(server)
        if exchange.no_body:
            exchange.request_ended = True
        elif exchange.to_server:
            self._pump_to_server(exchange)
        return True

    def _pump_to_server(self, exchange: Exchange) -> None:
        server = exchange.server
        if server is not None and exchange.to_server and not server.endpoint.closed:
            self._unflushed.add(server)
            if pump(
                exchange,
                exchange.to_server,
                self._client,
                exchange.client_stream_id,
                server.endpoint,
                exchange.server_stream_id,
                exchange.replay,
            ):
                exchange.request_ended = True
        self._account(exchange)

    def _pump_to_client(self, exchange: Exchange) -> None:
        if not exchange.to_client:
            return
        server = exchange.server
        if server is not None:
            self._unflushed.add(server)
        if pump(
            exchange,
            exchange.to_client,
            server.endpoint if server is not None else None,
            exchange.server_stream_id,
            self._client,
            exchange.client_stream_id,
        ):
            self._response_sent(exchange)
        else:
            self._account(exchange)

    def _account(self, exchange: Exchange) -> None:
        """Count the bytes that the exchange holds; drop it when the process holds too much."""
        held = exchange.head_bytes + exchange.waiting_bytes
        if exchange.replay is not None:
            held += exchange.replay.size
        grown = held - exchange.counted_bytes
        if not grown or exchange.over:
            return
        exchange.counted_bytes = held
        memory = self._manager.memory
        memory.held += grown
        if grown > 0 and memory.over:
            memory.overruns += 1
            text = f"a request of {self._client_name()} is dropped: the sidecar holds too much"
            self._manager.burst_log.warning(text)
            self._count(exchange, 0, "cut")
            self._release_server(exchange, ErrorCodes.CANCEL)
            self._client.reset(exchange.client_stream_id, ErrorCodes.ENHANCE_YOUR_CALM)
            self._remove(exchange)

    def _response_sent(self, exchange: Exchange) -> None:
        """End the exchange: all of its response was sent."""
        self._count(exchange, exchange.status, exchange.origin)
        if exchange.complete_at == NEVER:
            self._let_end(exchange.client_stream_id)
        self._release_server(exchange, None if exchange.request_ended else ErrorCodes.NO_ERROR)
        self._remove(exchange)

    # ExchangeOwner

    def response_began(self, exchange: Exchange, event: ResponseReceived) -> None:
        message = forwarded(event.message, response=True)
        if event.status >= 200:
            exchange.status = event.status
            if exchange.replay is not None:
                exchange.replay.drop()
                self._account(exchange)
            if event.end:
                exchange.grpc_status = message.grpc_status
            message = self._edit_response(exchange, message)
        self._client.send_fields(exchange.client_stream_id, message, end=event.end)
        if event.end:
            self._response_sent(exchange)

    def response_data(self, exchange: Exchange, data: bytes, flow: int, *, end: bool) -> None:
        size = len(data)
        exchange.response_bytes += size
        client = self._client
        server = exchange.server
        if not size and not end:
            if server is not None:
                server.endpoint.acknowledge(exchange.server_stream_id, flow)
        elif (
            server is not None
            and not exchange.to_client
            and client.send_whole(exchange.client_stream_id, data, end=end)
        ):
            # The common case: nothing waits.
            server.endpoint.acknowledge(0 if end else exchange.server_stream_id, flow)
            if end:
                self._response_sent(exchange)
        else:
            add_data(exchange.to_client, data, flow, end=end)
            exchange.waiting_bytes += size
            self._pump_to_client(exchange)

    def response_trailers(self, exchange: Exchange, message: FieldList) -> None:
        trailers = forwarded(message, response=False)
        exchange.grpc_status = trailers.grpc_status
        if exchange.to_client:
            exchange.to_client.append(Part(b"", 0, end=True, trailers=trailers))
            exchange.waiting_bytes += trailers.size
            self._pump_to_client(exchange)
        else:
            self._client.send_fields(exchange.client_stream_id, trailers, end=True)
            self._response_sent(exchange)

    def server_writable(self, exchange: Exchange) -> None:
        self._pump_to_server(exchange)

    def server_reset(self, exchange: Exchange, code: ErrorCodes | int) -> None:
        if exchange.response_received:
            exchange.request_ended = True  # the rest of the request is not wanted; the response goes to the client
            return
        self._count(exchange, 0, "cut")
        self._client.reset(exchange.client_stream_id, code)
        self._remove(exchange)

    def server_ended(self, exchange: Exchange, error: Exception | None) -> None:
        self.now = monotonic()
        if exchange.response_received:
            exchange.request_ended = True
        elif exchange.status:
            self._response_interrupted(exchange, error)
        else:
            self._server_lost(exchange, error)

    def _response_interrupted(self, exchange: Exchange, error: Exception | None) -> None:
        """Handle the loss of the upstream connection within the response."""
        self.server_reset(exchange, ErrorCodes.INTERNAL_ERROR)

    def _end_early(self, exchange: Exchange, status: int, text: str) -> None:
        """End a response that has begun and whose upstream connection is released: a gRPC call by a status, any other
        by a reset."""
        exchange.deadline = NEVER
        if exchange.response_received:
            exchange.request_ended = True  # complete, but the client has not taken all of it yet
            return
        if not exchange.head.grpc:
            self._count(exchange, 0, "cut")
            self._client.reset(exchange.client_stream_id, ErrorCodes.INTERNAL_ERROR)
            self._remove(exchange)
            return
        exchange.origin = "timeout" if status == 504 else "cut"
        self._end_grpc(exchange, status, text)

    def _end_grpc(self, exchange: Exchange, status: int, text: str) -> None:
        """End a gRPC response that has begun by a status."""
        exchange.grpc_status = grpc_status_of(status)
        trailers = FieldList(grpc_ending(status, text))
        exchange.to_client.append(Part(b"", 0, end=True, trailers=trailers))
        exchange.waiting_bytes += trailers.size
        self._pump_to_client(exchange)

    def flush(self) -> None:
        """Send what the last events produced, then update deadlines and state."""
        if self._unflushed:
            unflushed, self._unflushed = self._unflushed, set()
            for server in unflushed:
                server.flush()
        self._client.flush()
        if not self._exchanges and not self._done:
            self._settle()

    # Ends

    def _reply(self, exchange: Exchange, status: int, error: str, origin: str) -> None:
        """Answer the request ourselves and end the exchange."""
        exchange.grpc_status = grpc_status_of(status) if exchange.head.grpc else b""
        self._count(exchange, status, origin)
        self._release_server(exchange, ErrorCodes.CANCEL)
        self._remove(exchange)
        client, stream_id = self._client, exchange.client_stream_id
        is_head = exchange.head.method == b"HEAD"
        room = client.room(stream_id)
        fields, body = local_reply(
            status, error, grpc=exchange.head.grpc, room=room, head=is_head, retry_after_s=self._retry_after_s
        )
        self._retry_after_s = 0
        client.send_fields(stream_id, FieldList(fields), end=not body)
        if body:
            client.send_data(stream_id, body, end=True)
        self._let_end(stream_id)

    def _let_end(self, stream_id: int) -> None:
        """After a response, drop what the client still sends of the request, and for a while ask it for nothing: some
        clients lose a response that comes together with a reset (RFC 9113, section 8.1)."""
        if not self._client.core.is_open(stream_id):
            return
        self._answered_early.append(stream_id)
        if len(self._answered_early) > ANSWERED_EARLY_MAX:  # else they would use up the streams that the client has
            self._client.reset(self._answered_early.pop(0), ErrorCodes.NO_ERROR)
        self._manager.loop.call_later(self._options.linger_s, self._stop_upload, stream_id)

    def _stop_upload(self, stream_id: int) -> None:
        if stream_id in self._answered_early:
            self._answered_early.remove(stream_id)
        self._client.reset(stream_id, ErrorCodes.NO_ERROR)
        self._client.flush()

    def _refuse(self, exchange: Exchange) -> None:
        """Refuse a request that was not processed: the client may send it again on another connection."""
        self._count(exchange, 0, "cut")
        self._release_server(exchange, ErrorCodes.CANCEL)
        self._client.reset(exchange.client_stream_id, ErrorCodes.REFUSED_STREAM)
        self._remove(exchange)

    def _release_server(self, exchange: Exchange, code: ErrorCodes | int | None) -> None:
        server = exchange.server
        if server is not None:
            self._unflushed.add(server)
            server.release(exchange, code)

    def _remove(self, exchange: Exchange) -> None:
        if exchange.over:
            return
        exchange.over = True
        del self._exchanges[exchange.client_stream_id]
        if exchange.to_server:
            # Bytes that are never sent on would otherwise be missing from the connection's window for ever.
            for part in exchange.to_server:
                self._client.acknowledge(exchange.client_stream_id, part.flow)
            exchange.to_server = []
        if exchange.to_client:
            exchange.to_client = []
        self._manager.memory.held -= exchange.counted_bytes
        exchange.counted_bytes = 0
        self._exchange_ended(exchange)

    def _count(self, exchange: Exchange, status: int, origin: str) -> None:
        seconds = self.now - exchange.started
        head = exchange.head
        stats = self._stats
        if isinstance(stats, HttpCounters):  # as a known class it is called directly
            stats.request(head.method_name, status, seconds, origin)
        else:
            stats.request(head.method_name, status, seconds, origin)
        if head.grpc:
            stats.grpc(head.target, exchange.grpc_status if status else b"", origin)
        observe = self._manager.on_request_ended
        if observe is not None:
            request, trace = (head.method, head.target, head.fields), exchange.trace
            if trace is not None and head.grpc:
                trace.grpc, trace.grpc_status = True, exchange.grpc_status if status else b""
            answer = (status, origin, exchange.response_bytes)
            observe(self._remote_party(exchange), "h2", request, answer, seconds, trace)

    def _settle(self) -> None:
        """End a drained connection, or wait for the next request."""
        if not self._draining:
            self.deadline = self._idle_deadline()
        elif self._client_knows:
            self._client.close_gracefully()
            self._finish()
        else:
            self._await_client()

    def _idle_deadline(self) -> float:
        idle_s = self._options.idle_timeout_s
        return self.now + idle_s if idle_s else NEVER

    def _finish(self) -> None:
        """Release everything: the client's connection has ended or is ending."""
        if self._done:
            return
        self._done = True
        self.deadline = NEVER
        for exchange in list(self._exchanges.values()):
            self._count(exchange, 0, "cut")
            self._release_server(exchange, ErrorCodes.CANCEL)
            self._remove(exchange)
        unflushed, self._unflushed = self._unflushed, set()
        for server in unflushed:
            server.flush()
        self._manager.connections.discard(self)
        if self._on_done is not None:
            self._on_done()
