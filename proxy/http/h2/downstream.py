"""Downstream connections of HTTP/2, with their exchanges until each has ended.

Received bytes are acknowledged to their sender only once they have been sent on, so an exchange holds at most one
flow-control window in each direction.
"""

from __future__ import annotations

import logging
from time import monotonic
from typing import Final

from h2.errors import ErrorCodes

from proxy.errors import ProxyError
from proxy.http.client import Client
from proxy.http.errors import timeout_reply
from proxy.http.exchange import Exchange
from proxy.http.h2.core import Http2Core
from proxy.http.h2.endpoint import Http2Endpoint
from proxy.http.h2.errors import Http2Error
from proxy.http.h2.events import (
    DataReceived,
    Event,
    GoAwayReceived,
    PingAcknowledged,
    PingReceived,
    RequestReceived,
    SettingsReceived,
    StreamReset,
    TrailersReceived,
    WindowUpdated,
)
from proxy.http.h2.exchange import ExchangeOwner, Part, StreamExchange, Upstream, add_data, pump
from proxy.http.h2.fields import FieldList
from proxy.http.h2.response import grpc_ending, grpc_status_of, local_response, response_fields, response_head
from proxy.http.manager import ConnectionManager
from proxy.http.pipeline import Pause
from proxy.http.timeouts import NEVER, NOT_EXPIRED, Timeouts
from proxy.message.headers import headers_of
from proxy.message.local_reply import CUT, MALFORMED, LocalReply
from proxy.net.channel import Channel

log = logging.getLogger("lictor.proxy.http")

ANSWERED_EARLY_MAX: Final = 16
"""Streams that may stay open for uploads that were answered early; beyond it the oldest is reset."""
GOAWAY_RETRIES_MAX: Final = 8
"""How often a request may be sent to a server that answers it with GOAWAY. A server that closes its connections after
a few requests turns away everything that is in flight at that moment, so with much in flight some requests meet
several such closes."""

IDLE_FRAMES_S: Final = 10.0
IDLE_FRAMES_SHARE: Final = 10
"""So many of them are in order for each frame with fields or data. Clients that measure their line send a ping for
each."""


class Http2Connection(ExchangeOwner):
    """A client's connection. Requests pass the pipeline; subclasses in :mod:`proxy.router` provide the server."""

    def __init__(self, manager: ConnectionManager, client: Client) -> None:
        self.now = monotonic()
        self.client = client
        self._manager = manager
        self._options = manager.options
        self._exchanges: dict[int, StreamExchange] = {}
        """By the client's stream id."""
        self._answered_early: list[int] = []
        """Streams whose client may still send of a request that has its response."""
        self._unflushed: set[Upstream] = set()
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
        self._endpoint = Http2Endpoint(
            client=False,
            linger_s=manager.options.linger_s,
            list_bytes_max=manager.options.head_bytes_max,
            settings_timeout_s=manager.options.greeting_timeout_s,
            streams_max=manager.options.streams_max,
            memory=manager.memory,
            on_events=self._client_events,
            on_end=self._client_ended,
            on_writable=self._client_writable,
        )
        self._endpoint.channel = client.channel
        client.channel.peer = self._endpoint
        manager.add(self)
        self._endpoint.flush()

    # Hooks for the router

    def _new_exchange(self, stream_id: int) -> StreamExchange:
        """Return the exchange for a new stream."""
        return StreamExchange(self, self.client, stream_id)

    def _route(self, exchange: StreamExchange) -> None:
        """Choose an upstream connection for a request that has passed the filters, and :meth:`_send` it there, now or
        later, or reply."""
        raise NotImplementedError

    def _server_lost(self, exchange: StreamExchange, error: Exception | None) -> None:
        """Handle the loss of the upstream connection before a response started."""
        raise NotImplementedError

    def _retry_timeout(self, exchange: StreamExchange, expired: int) -> bool:
        """Handle a timeout before the response started. Return False to have a 504 sent."""
        return False

    def _exchange_ended(self, exchange: StreamExchange) -> None:
        """Release what belongs to an exchange that has ended."""

    # For the connection's manager

    @property
    def receiver(self) -> Channel:
        """The channel that takes the client's bytes."""
        return self._endpoint

    def recheck(self) -> int:
        """Let the filters decide again on each request in flight; return how many were ended.

        A client that has received nothing of the response gets the local reply, and a gRPC client always a status.
        """
        ended = 0
        self.now = monotonic()
        for exchange in list(self._exchanges.values()):
            reply = exchange.pipeline.on_policy_change(exchange)
            if reply is not None:
                self._revoke(exchange, reply)
                ended += 1
        self.flush()
        return ended

    def _revoke(self, exchange: StreamExchange, reply: LocalReply) -> None:
        if not exchange.status:
            self._reply(exchange, reply)
            return
        self._release_server(exchange, ErrorCodes.CANCEL)
        for part in exchange.to_client:
            exchange.waiting_bytes -= part.trailers.size if part.trailers is not None else len(part.data)
        exchange.to_client = []
        self._end_early(exchange, reply, ErrorCodes.CANCEL)

    def waiting_for_client(self, since: float) -> bool:
        """Whether a request from before ``since`` is waiting for its client. gRPC calls may take their time."""
        for exchange in self._exchanges.values():
            if exchange.started > since or exchange.received.grpc:
                continue
            if exchange.to_client or self._endpoint.full:
                return True
            sized = exchange.headers.first(b"content-length") is not None
            if sized and not exchange.request_complete and not exchange.to_server:
                return True
        return False

    def bytes_moved(self) -> int:
        """Return how many bytes of data the client has sent and read."""
        return self._endpoint.core.carried_bytes

    def cut(self, error: Exception | None = None) -> None:
        """Drop both connections at once, with everything in flight."""
        if not self._done:
            self._endpoint.cut(error)
            self._finish()

    def drain(self) -> None:
        """Ask the client to open no more streams, serve those that it opens before it knows, and end with the
        last."""
        if not self._draining and not self._done:
            self._draining = True
            self.now = monotonic()
            self._endpoint.drain()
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

    # Timeouts

    def _update_timeouts(self, exchange: StreamExchange) -> None:
        """Note activity or progress of an exchange."""
        timeouts = exchange.timeouts
        if timeouts is not None and not exchange.over:
            timeouts.active_at = self.now
            if exchange.request_complete:
                timeouts.await_response(self.now, sent=exchange.server is not None)
            self._arm(exchange, timeouts)

    def _arm(self, exchange: StreamExchange, timeouts: Timeouts) -> None:
        deadline = exchange.deadline = timeouts.deadline
        if deadline < self.deadline:
            self.deadline = deadline
            self._manager.note_deadline(deadline)

    def _timed_out(self, exchange: StreamExchange) -> None:
        timeouts = exchange.timeouts
        assert timeouts is not None
        expired = timeouts.expired(self.now)
        if expired == NOT_EXPIRED:
            self._arm(exchange, timeouts)
            return
        self._release_server(exchange, ErrorCodes.CANCEL)
        reply = timeout_reply(self._options.service, expired, timeouts)
        if exchange.status:
            self._end_early(exchange, reply)
        elif not self._retry_timeout(exchange, expired):
            self._reply(exchange, reply)

    # Events of the client's connection

    def _client_events(self, endpoint: Http2Endpoint, events: list[Event]) -> None:
        self.now = monotonic()
        core = endpoint.core
        if core.idle_frames > self._options.idle_frames_max > 0 and self._floods(core):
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
            log.exception("an HTTP/2 connection of %s is cut", self.client.name)
            self.cut(error)

    def _floods(self, core: Http2Core) -> bool:
        """Whether the client sends frames for their own sake; then it is cut off."""
        if self.now - self._judged_at < IDLE_FRAMES_S and core.idle_frames > IDLE_FRAMES_SHARE * core.used_frames:
            text = f"{self.client.name} sends little but empty frames, settings and pings; cut off"
            self._manager.burst_log.warning(text)
            self._endpoint.go_away(ErrorCodes.ENHANCE_YOUR_CALM)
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
                self._endpoint.acknowledge(event.stream_id, event.flow)
            else:
                self._request_data(exchange, event)
        elif isinstance(event, TrailersReceived):
            exchange = self._exchanges.get(event.stream_id)
            if exchange is not None:
                if exchange.keep_trailers:
                    trailers = event.message.forwarded
                    exchange.waiting_bytes += trailers.size
                    exchange.to_server.append(Part(b"", 0, end=True, trailers=trailers))
                else:
                    exchange.to_server.append(Part(b"", 0, end=True))
                exchange.request_complete = True
                self._update_timeouts(exchange)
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
            if not self._endpoint.count_control_frame():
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
            self._manager.burst_log.warning(f"a request of {self.client.name} is refused: {event.text}")
        if exchange is not None:
            self._record_cut(exchange, MALFORMED if event.text else CUT)
            self._release_server(exchange, ErrorCodes.CANCEL if event.text else event.code)
            self._remove(exchange)
        elif event.text:
            exchange = self._new_exchange(event.stream_id)
            exchange.pipeline = self._manager.pipeline
            self._record_cut(exchange, MALFORMED)
        if self._resets > self._options.resets_max and self._resets * 2 > self._opened:
            self._manager.burst_log.warning(f"{self.client.name} resets streams faster than it uses them; cut off")
            self._endpoint.go_away(ErrorCodes.ENHANCE_YOUR_CALM)
            self.cut()

    def _request(self, event: RequestReceived) -> None:
        self._opened += 1
        if not self._exchanges:
            self.deadline = NEVER
        exchange = self._exchanges[event.stream_id] = self._new_exchange(event.stream_id)
        if event.end:
            exchange.no_body = True
            exchange.request_complete = True
        pipeline = exchange.pipeline = self._manager.pipeline
        head = event.head
        if head.rejection is not None:
            self._reply(exchange, head.rejection.reply())
            return
        exchange.receive(head)
        if self._client_knows or self._manager.memory.scarce:
            self._refuse(exchange)
            return
        exchange.head_bytes = head.size
        self._account(exchange)
        if exchange.over:
            return
        verdict = pipeline.on_request(exchange)
        if verdict is None:
            self._route(exchange)
        elif isinstance(verdict, Pause):
            pipeline.wait(exchange, verdict, self._resume)
        else:
            self._reply(exchange, verdict)

    def _resume(self, exchange: Exchange, reply: LocalReply | None) -> None:
        assert isinstance(exchange, StreamExchange)
        self.now = monotonic()
        if reply is not None:
            self._reply(exchange, reply)
        else:
            for part in exchange.to_server:  # what arrived before the later filters ran
                if exchange.body_copy is not None:
                    exchange.body_copy.add(bytes(part.data))
                if part.trailers is not None and not exchange.keep_trailers:
                    exchange.waiting_bytes -= part.trailers.size
                    part.trailers = None
            self._route(exchange)
        self.flush()

    def _request_data(self, exchange: StreamExchange, event: DataReceived) -> None:
        data = event.data
        size = len(data)
        if exchange.body_copy is not None and exchange.paused is None:
            exchange.body_copy.add(data)
        if event.end:
            exchange.request_complete = True
        elif not size:
            self._endpoint.acknowledge(exchange.client_stream_id, event.flow)
            return
        server = exchange.server
        if (
            server is not None
            and not exchange.to_server
            and server.send_whole(exchange.server_stream_id, data, end=event.end)
        ):
            # The common case: nothing waits.
            self._unflushed.add(server)
            self._endpoint.acknowledge(exchange.client_stream_id, event.flow)
            if exchange.replay is not None:
                exchange.replay.add(data, end=event.end)
            if event.end:
                exchange.request_ended = True
            self._account(exchange)
        else:
            add_data(exchange.to_server, data, event.flow, end=event.end)
            exchange.waiting_bytes += size
            self._pump_to_server(exchange)
        if not event.end and not exchange.to_server and not exchange.over:
            self._endpoint.keeping_up(exchange.client_stream_id)
        self._update_timeouts(exchange)

    def _client_ended(self, endpoint: Http2Endpoint, error: Exception | None) -> None:
        if isinstance(error, Http2Error):
            self._manager.burst_log.warning(f"an HTTP/2 connection of {self.client.name} is ended: {error}")
        self.now = monotonic()
        self._finish()

    def _client_writable(self, endpoint: Http2Endpoint) -> None:
        self.now = monotonic()
        for exchange in list(self._exchanges.values()):
            self._pump_to_client(exchange)
        self.flush()

    # To and from the server

    def _send(self, exchange: StreamExchange, server: Upstream) -> bool:
        """Open a stream for the exchange and send what was received of it; return False when no stream can be
        opened."""
        if not server.open(exchange):
            return False
        self._unflushed.add(server)
        if exchange.no_body:
            exchange.request_ended = True
        elif exchange.to_server:
            self._pump_to_server(exchange)
        self._update_timeouts(exchange)
        return True

    def _pump_to_server(self, exchange: StreamExchange) -> None:
        server = exchange.server
        if server is not None and exchange.to_server:
            self._unflushed.add(server)
            if pump(
                exchange,
                exchange.to_server,
                self._endpoint,
                exchange.client_stream_id,
                server,
                exchange.server_stream_id,
                exchange.replay,
            ):
                exchange.request_ended = True
        self._account(exchange)

    def _pump_to_client(self, exchange: StreamExchange) -> None:
        if not exchange.to_client:
            return
        server = exchange.server
        if server is not None:
            self._unflushed.add(server)
        if pump(
            exchange,
            exchange.to_client,
            server,
            exchange.server_stream_id,
            self._endpoint,
            exchange.client_stream_id,
        ):
            self._response_sent(exchange)
        else:
            self._account(exchange)

    def _account(self, exchange: StreamExchange) -> None:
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
            text = f"a request of {self.client.name} is dropped: the sidecar holds too much"
            self._manager.burst_log.warning(text)
            self._record_cut(exchange)
            self._release_server(exchange, ErrorCodes.CANCEL)
            self._endpoint.reset(exchange.client_stream_id, ErrorCodes.ENHANCE_YOUR_CALM)
            self._remove(exchange)

    def _response_sent(self, exchange: StreamExchange) -> None:
        """End the exchange: all of its response was sent."""
        exchange.pipeline.on_end(exchange, self.now)
        if not exchange.request_complete:
            self._let_end(exchange.client_stream_id)
        self._release_server(exchange, None if exchange.request_ended else ErrorCodes.NO_ERROR)
        self._remove(exchange)

    # ExchangeOwner

    def response_began(self, exchange: StreamExchange, status: int, message: FieldList, *, end: bool) -> None:
        if status >= 200:
            exchange.status = status
            if exchange.replay is not None:
                exchange.replay.drop()
                self._account(exchange)
            if end:
                exchange.grpc_status = message.grpc_status
            if exchange.timeouts is not None:
                exchange.timeouts.response_started()
            if exchange.pipeline.edits_responses:
                head = response_head(status, message)
                headers = head.headers
                exchange.pipeline.on_response(exchange, head)
                if head.headers is not headers:
                    message = response_fields(head)
        self._update_timeouts(exchange)
        self._endpoint.send_fields(exchange.client_stream_id, message, end=end)
        if end:
            self._response_sent(exchange)

    def response_data(self, exchange: StreamExchange, data: bytes, flow: int, *, end: bool) -> None:
        size = len(data)
        exchange.response_bytes += size
        if exchange.timeouts is not None:
            exchange.timeouts.active_at = self.now
        client = self._endpoint
        server = exchange.server
        if not size and not end:
            if server is not None:
                server.acknowledge(exchange.server_stream_id, flow)
        elif (
            server is not None
            and not exchange.to_client
            and client.send_whole(exchange.client_stream_id, data, end=end)
        ):
            # The common case: nothing waits.
            server.acknowledge(0 if end else exchange.server_stream_id, flow)
            if end:
                self._response_sent(exchange)
            else:
                server.keeping_up(exchange.server_stream_id)
        else:
            add_data(exchange.to_client, data, flow, end=end)
            exchange.waiting_bytes += size
            self._pump_to_client(exchange)

    def response_trailers(self, exchange: StreamExchange, trailers: FieldList) -> None:
        exchange.grpc_status = trailers.grpc_status
        if exchange.to_client:
            exchange.to_client.append(Part(b"", 0, end=True, trailers=trailers))
            exchange.waiting_bytes += trailers.size
            self._pump_to_client(exchange)
        else:
            self._endpoint.send_trailers(exchange.client_stream_id, trailers)
            self._response_sent(exchange)

    def server_writable(self, exchange: StreamExchange) -> None:
        self._pump_to_server(exchange)

    def server_reset(self, exchange: StreamExchange, code: ErrorCodes | int) -> None:
        if exchange.response_received:
            exchange.request_ended = True  # the rest of the request is not wanted; the response goes to the client
            return
        self._record_cut(exchange)
        self._endpoint.reset(exchange.client_stream_id, code)
        self._remove(exchange)

    def server_ended(self, exchange: StreamExchange, error: Exception | None) -> None:
        self.now = monotonic()
        if exchange.response_received:
            exchange.request_ended = True
        elif exchange.status:
            self._response_interrupted(exchange, error)
        else:
            self._server_lost(exchange, error)

    def _response_interrupted(self, exchange: StreamExchange, error: Exception | None) -> None:
        """Handle the loss of the upstream connection within the response."""
        self.server_reset(exchange, ErrorCodes.INTERNAL_ERROR)

    def _end_early(
        self, exchange: StreamExchange, reply: LocalReply, code: ErrorCodes = ErrorCodes.INTERNAL_ERROR
    ) -> None:
        """End a response that has started and whose upstream connection is released: a gRPC call with the status for
        ``reply``, any other with a reset."""
        exchange.deadline, exchange.timeouts = NEVER, None
        if exchange.response_received:
            exchange.request_ended = True  # complete, but the client has not read all of it yet
            return
        if not exchange.received.grpc:
            self._record_cut(exchange)
            self._endpoint.reset(exchange.client_stream_id, code)
            self._remove(exchange)
            return
        reply = exchange.pipeline.on_local_reply(exchange, reply)
        exchange.grpc_status = grpc_status_of(reply.status)
        trailers = FieldList(grpc_ending(reply.status, reply.message))
        exchange.to_client.append(Part(b"", 0, end=True, trailers=trailers))
        exchange.waiting_bytes += trailers.size
        self._pump_to_client(exchange)

    def flush(self) -> None:
        """Send what the last events produced, then update deadlines and state."""
        if self._unflushed:
            unflushed, self._unflushed = self._unflushed, set()
            for server in unflushed:
                server.flush()
        self._endpoint.flush()
        if not self._exchanges and not self._done:
            self._settle()

    # Ends

    def _reply(self, exchange: StreamExchange, reply: LocalReply) -> None:
        """Send a local reply, which ends the exchange."""
        pipeline, grpc, stream_id = exchange.pipeline, exchange.received.grpc, exchange.client_stream_id
        reply = pipeline.on_local_reply(exchange, reply)
        head, body = local_response(reply, grpc=grpc)
        pipeline.on_response(exchange, head)
        # A body that does not fit the window is neither sent nor declared: a wrong length would make the response
        # malformed (RFC 9113, section 8.1.1). A reply to HEAD declares the body that it omits.
        fits = exchange.method != b"HEAD" and len(body) <= self._endpoint.core.room(stream_id)
        if body and (fits or exchange.method == b"HEAD"):
            head.headers = head.headers.plus(headers_of([(b"content-length", b"%d" % len(body))]))
        exchange.status = reply.status
        exchange.grpc_status = grpc_status_of(reply.status) if grpc else b""
        pipeline.on_end(exchange, self.now)
        self._release_server(exchange, ErrorCodes.CANCEL)
        self._remove(exchange)
        self._endpoint.send_fields(stream_id, response_fields(head), end=not (body and fits))
        if body and fits:
            self._endpoint.send_data(stream_id, body, end=True)
        self._let_end(stream_id)

    def _let_end(self, stream_id: int) -> None:
        """After a response, drop what the client still sends of the request, and for a while ask it for nothing: some
        clients lose a response that comes together with a reset (RFC 9113, section 8.1)."""
        if not self._endpoint.core.is_open(stream_id):
            return
        self._answered_early.append(stream_id)
        if len(self._answered_early) > ANSWERED_EARLY_MAX:  # else they would use up the streams that the client has
            self._endpoint.reset(self._answered_early.pop(0), ErrorCodes.NO_ERROR)
        self._manager.loop.call_later(self._options.linger_s, self._stop_upload, stream_id)

    def _stop_upload(self, stream_id: int) -> None:
        if stream_id in self._answered_early:
            self._answered_early.remove(stream_id)
        self._endpoint.reset(stream_id, ErrorCodes.NO_ERROR)
        self._endpoint.flush()

    def _refuse(self, exchange: StreamExchange) -> None:
        """Refuse a request that was not processed: the client may send it again on another connection."""
        self._record_cut(exchange)
        self._release_server(exchange, ErrorCodes.CANCEL)
        self._endpoint.reset(exchange.client_stream_id, ErrorCodes.REFUSED_STREAM)
        self._remove(exchange)

    def _release_server(self, exchange: StreamExchange, code: ErrorCodes | int | None) -> None:
        server = exchange.server
        if server is not None:
            self._unflushed.add(server)
            server.release(exchange, code)

    def _remove(self, exchange: StreamExchange) -> None:
        if exchange.over:
            return
        exchange.over = True
        del self._exchanges[exchange.client_stream_id]
        self._endpoint.stream_ended(exchange.client_stream_id)
        if exchange.to_server:
            # Bytes that are never sent on would otherwise be missing from the connection's window for ever.
            for part in exchange.to_server:
                self._endpoint.acknowledge(exchange.client_stream_id, part.flow)
            exchange.to_server = []
        if exchange.to_client:
            exchange.to_client = []
        self._manager.memory.held -= exchange.counted_bytes
        exchange.counted_bytes = 0
        exchange.pipeline.on_close(exchange)
        self._exchange_ended(exchange)

    def _record_cut(self, exchange: StreamExchange, origin: str = CUT) -> None:
        """Record that an exchange ends without a complete response."""
        exchange.status, exchange.grpc_status, exchange.origin = 0, b"", origin
        exchange.pipeline.on_end(exchange, self.now)

    def _settle(self) -> None:
        """End a drained connection, or wait for the next request."""
        if not self._draining:
            self.deadline = self._idle_deadline()
        elif self._client_knows:
            self._endpoint.close_gracefully()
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
            self._record_cut(exchange)
            self._release_server(exchange, ErrorCodes.CANCEL)
            self._remove(exchange)
        unflushed, self._unflushed = self._unflushed, set()
        for server in unflushed:
            server.flush()
        self._manager.connections.discard(self)
        on_close, self.client.on_close = self.client.on_close, None
        if on_close is not None:
            on_close()
