# mypy: disable-error-code="explicit-override"
"""Downstream HTTP/2 connections: handles client events, starts requests, and manages the connection's life cycle.

:mod:`proxy.http.h2.relay` relays each request once it has started.
"""

import logging
from time import monotonic
from typing import Final

from h2.errors import ErrorCodes

from proxy.errors import ProxyError
from proxy.http.client import Client
from proxy.http.exchange import Exchange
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
from proxy.http.h2.exchange import StreamExchange
from proxy.http.h2.flood_guard import RAPID_RESET_S, FloodGuard
from proxy.http.h2.relay import StreamRelay
from proxy.http.manager import ConnectionManager
from proxy.http.options import HEAD_BYTES_MAX
from proxy.http.pipeline import Pause, Pipeline
from proxy.http.timeouts import NEVER
from proxy.message.local_reply import HEADER_LIMIT, MALFORMED, LocalReply
from proxy.net.channel import Channel

log = logging.getLogger("lictor.proxy.http")

GOAWAY_RETRIES_MAX: Final = 8
"""How many times a request may be sent to a server that responds with GOAWAY.

Some servers close each connection after a few requests, and reject everything in flight at that moment. Under load,
that can happen to the same request several times.
"""
_RESETS_TOO_MANY: Final = "resets too many of its streams"


class Http2Connection(StreamRelay):
    """A client's connection. Requests pass the pipeline; subclasses in :mod:`proxy.router` provide the server."""

    def __init__(self, manager: ConnectionManager, client: Client) -> None:
        options = manager.options
        endpoint = Http2Endpoint(
            client=False,
            list_bytes_max=options.head_bytes_max,
            settings_timeout_s=options.settings_timeout_s,
            streams_max=options.streams_max,
            memory=manager.memory,
            on_events=self._client_events,
            on_end=self._client_ended,
            on_writable=self._client_writable,
        )
        super().__init__(manager, client, endpoint)
        self._guard = FloodGuard(options, self.now)
        self._windows_grew = False
        """Whether a window that affects all streams has changed, so that each tries to send after this batch."""
        self._draining = False
        """The client was asked to open no more streams; the connection closes when its last stream ends."""
        self._drain_acknowledged = False
        """The client has acknowledged the drain, so any further streams are refused."""
        self._refusals_left = -1
        """After too many cancellations: how many more streams are refused before the client is disconnected."""
        self._done = False
        self.deadline = self._idle_deadline()
        endpoint.channel = client.channel
        client.channel.peer = endpoint
        manager.add(self)
        endpoint.flush()

    # Hooks for the router

    def _new_exchange(self, stream_id: int) -> StreamExchange:
        """Return the exchange for a new stream."""
        return StreamExchange(self, self.client, stream_id)

    def _route(self, exchange: StreamExchange) -> None:
        """Route a request that has passed the filters: :meth:`_send` it upstream, now or later, or reply locally."""
        raise NotImplementedError

    # For the connection's manager

    @property
    def receiver(self) -> Channel:
        """The channel that receives the client's bytes."""
        return self._endpoint

    def recheck(self) -> int:
        """Re-evaluate each request in flight against the filters; return how many were ended.

        A client that has received no part of the response gets the local reply, and a gRPC client gets a status.
        """
        ended_count = 0
        self.now = monotonic()
        for exchange in list(self._exchanges.values()):
            reply = exchange.pipeline.on_policy_change(exchange)
            if reply is not None:
                self._revoke(exchange, reply)
                ended_count += 1
        self.flush()
        return ended_count

    def waiting_for_client(self, since: float) -> bool:
        """Whether a request that started before ``since`` is waiting for its client. gRPC calls are exempt."""
        for exchange in self._exchanges.values():
            if exchange.started > since or exchange.received.grpc:
                continue
            if exchange.to_client or exchange.pending_output is not None or self._endpoint.full:
                return True
            has_length = exchange.headers.first(b"content-length") is not None
            if has_length and not exchange.request_complete and not exchange.to_server:
                return True
        return False

    def exchanges(self) -> list[Exchange]:
        """Return the requests in flight."""
        return list(self._exchanges.values())

    def bytes_transferred(self) -> int:
        """Return how many bytes of data were received from the client or written to its transport."""
        return self._endpoint.core.data_bytes

    def client_is_reading(self) -> None:
        """Restart the idle timeouts of the responses that wait for room in the client's transport."""
        for exchange in self._exchanges.values():
            if exchange.timeouts is not None and exchange.status and self._endpoint.full:
                exchange.timeouts.active_at = monotonic()

    def terminate(self, error: Exception | None = None) -> None:
        """Drop the connection immediately, with everything in flight."""
        if not self._done:
            self._endpoint.terminate(error)
            self._finish()

    def drain(self) -> None:
        """Ask the client to open no more streams, serve the streams in flight, and then close."""
        if not self._draining and not self._done:
            self._draining = True
            self.now = monotonic()
            self._endpoint.drain()
            if not self._exchanges:
                self._await_drain_ack()

    def retire(self) -> None:
        """Same as :meth:`drain`, because draining an HTTP/2 connection loses no request."""
        self.drain()

    def _await_drain_ack(self) -> None:
        """Set the deadline for the client to acknowledge the GOAWAY."""
        due = self.now + self._options.linger_s
        if due < self.deadline:
            self.deadline = due
            self._manager.schedule_sweep(due)

    def expire(self) -> None:
        """End exchanges whose deadline has passed, or the connection when it was idle for too long."""
        now = self.now = monotonic()
        overdue = [item for item in self._exchanges.values() if item.deadline <= now]
        for exchange in overdue:
            if not exchange.finished:
                self._timed_out(exchange)
        idle = not overdue and not self._exchanges
        if idle and self._draining:
            self._drain_acknowledged = True  # the client did not acknowledge in time; stop waiting
        self.flush()
        if self._done:
            return
        if idle:
            self.drain()
        elif self._exchanges:
            self.deadline = min([item.deadline for item in self._exchanges.values()])

    # Events of the client's connection

    def _client_events(self, endpoint: Http2Endpoint, events: list[Event]) -> None:
        self.now = monotonic()
        if self._guard.is_frame_flood(endpoint.core, self.now):
            self._terminate_abusive("sends too many empty, SETTINGS or PING frames")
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
        except Exception as error:  # a bug here must end this connection, not the whole mux session
            log.exception("aborted an HTTP/2 connection from %s", self.client.name)
            self.terminate(error)

    def _terminate_abusive(self, behavior: str) -> None:
        self._manager.burst_log.warning(f"{self.client.name} {behavior}; disconnected")
        self._endpoint.go_away(ErrorCodes.ENHANCE_YOUR_CALM)
        self.terminate()

    def _client_event(self, event: Event) -> None:
        if isinstance(event, RequestReceived):
            self._start_request(event)
        elif isinstance(event, DataReceived):
            exchange = self._exchanges.get(event.stream_id)
            if exchange is None:
                self._endpoint.acknowledge(event.stream_id, event.flow_bytes)
            else:
                self._request_data(exchange, event)
        elif isinstance(event, TrailersReceived):
            exchange = self._exchanges.get(event.stream_id)
            if exchange is not None:
                self._request_trailers(exchange, event.message.forwarded)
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
                self.terminate(ProxyError("client is not reading the replies to its frames"))
                return
            if isinstance(event, SettingsReceived) and event.windows:
                self._windows_grew = True
        elif isinstance(event, PingAcknowledged):
            self._drain_acknowledged = self._draining
        elif isinstance(event, GoAwayReceived):
            self._draining = self._drain_acknowledged = True

    def _client_reset(self, event: StreamReset) -> None:
        exchange = self._exchanges.get(event.stream_id)
        if exchange is None and (not event.text or event.stream_id in self._responded_early):
            return  # we already responded, and curl then ends its upload short of the Content-Length
        is_suspicious = exchange is None or bool(event.text) or not self._is_established(exchange)
        has_waited = exchange is not None and self.now > exchange.started
        if event.text:
            self._manager.burst_log.warning(f"rejected a request from {self.client.name}: {event.text}")
        if exchange is not None:
            if event.text:
                self._record_abort(exchange, MALFORMED)
            else:
                self._record_disconnect(exchange)
            self._release_server(exchange, ErrorCodes.CANCEL if event.text else event.code)
            self._remove(exchange)
        elif event.text:
            exchange = self._new_exchange(event.stream_id)
            exchange.pipeline = self._manager.pipeline
            if event.code == ErrorCodes.ENHANCE_YOUR_CALM and self._manager.options.head_bytes_max < HEAD_BYTES_MAX:
                exchange.local_reply = LocalReply(431, HEADER_LIMIT, event.text)  # counted, but sent as a reset
            self._record_abort(exchange, MALFORMED)
        if is_suspicious and self._guard.record_reset(self.now):
            if not event.text and (self._refusals_left >= 0 or (has_waited and self._exchanges)):
                self._stop_accepting()
            else:
                self._terminate_abusive(_RESETS_TOO_MANY)

    def _stop_accepting(self) -> None:
        """Let the open streams finish, but pass on no more. The client may be a proxy whose callers cancel a lot."""
        if self._refusals_left < 0:
            self._refusals_left = min(self._options.streams_max, self._options.resets_max)
            self._manager.burst_log.warning(f"{self.client.name} {_RESETS_TOO_MANY}; it must use a new connection")
            self.drain()

    def _is_established(self, exchange: StreamExchange) -> bool:
        """Whether the client has waited for a response. Cancellation is the usual end of such a streaming call."""
        return exchange.status != 0 or self.now - exchange.started >= RAPID_RESET_S

    def _start_request(self, event: RequestReceived) -> None:
        if self._refusals_left >= 0:
            self._refuse_after_resets(event.stream_id)
            return
        self._guard.stream_opened()
        if not self._exchanges:
            self.deadline = NEVER
        exchange = self._exchanges[event.stream_id] = self._new_exchange(event.stream_id)
        if event.end:
            exchange.no_body = True
            exchange.request_complete = True
        head = event.head
        if head.rejection is not None:
            exchange.pipeline = self._manager.pipeline
            self._reply(exchange, head.rejection.reply())
            return
        exchange.receive(head)
        pipeline = exchange.pipeline = self._select_pipeline(exchange)
        if self._drain_acknowledged or self._manager.memory.is_low:
            self._refuse(exchange)
            return
        exchange.head_bytes = head.size
        self._update_memory_usage(exchange)
        if exchange.finished:
            return
        verdict = pipeline.on_request(exchange)
        if verdict is None:
            self._route(exchange)
        elif isinstance(verdict, Pause):
            pipeline.wait(exchange, verdict, self._resume)
        else:
            self._reply(exchange, verdict)

    def _refuse_after_resets(self, stream_id: int) -> None:
        if self._refusals_left == 0:
            self._terminate_abusive(_RESETS_TOO_MANY)
            return
        self._refusals_left -= 1
        self._endpoint.reset(stream_id, ErrorCodes.REFUSED_STREAM)

    def _select_pipeline(self, exchange: Exchange) -> Pipeline:
        """Return the pipeline for a new request."""
        return self._manager.pipeline

    def _resume(self, exchange: Exchange, reply: LocalReply | None) -> None:
        assert isinstance(exchange, StreamExchange)
        self.now = monotonic()
        if reply is not None:
            self._reply(exchange, reply)
        else:
            for part in exchange.to_server:  # what arrived before the later filters ran
                if exchange.body_copy is not None:
                    exchange.body_copy.add(bytes(part.data))
                if part.trailers is not None:
                    exchange.waiting_bytes -= part.trailers.size
                    part.trailers = exchange.admit_trailers(part.trailers)
            self._route(exchange)
        self.flush()

    def _client_ended(self, endpoint: Http2Endpoint, error: Exception | None) -> None:
        if isinstance(error, Http2Error):
            self._manager.burst_log.warning(f"closed an HTTP/2 connection from {self.client.name}: {error}")
        self.now = monotonic()
        self._finish()

    def _client_writable(self, endpoint: Http2Endpoint) -> None:
        self.now = monotonic()
        for exchange in list(self._exchanges.values()):
            self._pump_to_client(exchange)
        self.flush()

    # Closing

    def flush(self) -> None:
        super().flush()
        if not self._exchanges and not self._done:
            self._update_state()

    def _update_state(self) -> None:
        """End a drained connection, or wait for the next request."""
        if not self._draining:
            self.deadline = self._idle_deadline()
        elif self._drain_acknowledged:
            self._endpoint.close_with_goaway()
            self._finish()
        else:
            self._await_drain_ack()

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
            self._record_disconnect(exchange)
            self._release_server(exchange, ErrorCodes.CANCEL)
            self._remove(exchange)
        self._flush_servers()
        self._manager.connections.discard(self)
        on_close, self.client.on_close = self.client.on_close, None
        if on_close is not None:
            on_close()
