# mypy: disable-error-code="explicit-override"
"""Relays the exchanges (requests and their responses) of one HTTP/2 client, within timeouts and a memory budget.

Received bytes are acknowledged to their sender only once they have been forwarded, so an exchange holds at most one
flow-control window in each direction.
"""

from time import monotonic
from typing import Final

from h2.errors import ErrorCodes

from proxy.http.body import TURN_BYTES, BodyTransform, transformed_piece
from proxy.http.client import Client
from proxy.http.errors import BadRequest, stream_timeout_reply, timeout_reply
from proxy.http.h2.endpoint import Http2Endpoint
from proxy.http.h2.events import (
    DataReceived,
)
from proxy.http.h2.exchange import ExchangeOwner, Part, StreamExchange, Upstream, add_data, pump
from proxy.http.h2.fields import FieldList
from proxy.http.h2.response import grpc_error_trailers, grpc_status_of, local_response, response_fields, response_head
from proxy.http.h2.transformed_response import transform_queued_parts
from proxy.http.manager import ConnectionManager
from proxy.http.timeouts import IDLE, NEVER, NOT_EXPIRED, Timeouts
from proxy.message.headers import headers_of
from proxy.message.local_reply import ABORTED, IDLE_STREAM, LocalReply
from proxy.net.memory_budget import MIN_WINDOW_BYTES

RESPONDED_EARLY_MAX: Final = 16
"""How many streams may keep uploading after their response was sent. Beyond this limit, the oldest is reset."""


class StreamRelay(ExchangeOwner):
    """The exchanges on a client's connection, from when they have passed the filters until they end."""

    def __init__(self, manager: ConnectionManager, client: Client, endpoint: Http2Endpoint) -> None:
        self.now = monotonic()
        self.client = client
        self.deadline = NEVER
        self._manager = manager
        self._options = manager.options
        self._endpoint = endpoint
        self._exchanges: dict[int, StreamExchange] = {}
        """By the client's stream id."""
        self._responded_early: list[int] = []
        """Streams that have their response while the client may still be sending the request."""
        self._unflushed: set[Upstream] = set()
        """Upstreams that may have something to send."""

    # Hooks for the router

    def _server_lost(self, exchange: StreamExchange, error: Exception | None) -> None:
        """Handle the loss of the upstream connection before a response started."""
        raise NotImplementedError

    def _retry_timeout(self, exchange: StreamExchange, expired: int) -> bool:
        """Handle a timeout before the response started. Return False to have a 504 sent."""
        return False

    def _exchange_ended(self, exchange: StreamExchange) -> None:
        """Release what belongs to an exchange that has ended."""

    # Timeouts

    def _update_timeouts(self, exchange: StreamExchange) -> None:
        """Record activity on an exchange, and update its deadline."""
        timeouts = exchange.timeouts
        if timeouts is not None and not exchange.finished:
            timeouts.active_at = self.now
            if exchange.request_complete:
                timeouts.await_response(self.now, sent=exchange.server is not None)
            self._schedule_deadline(exchange, timeouts)

    def _schedule_deadline(self, exchange: StreamExchange, timeouts: Timeouts) -> None:
        deadline = exchange.deadline = timeouts.deadline
        if deadline < self.deadline:
            self.deadline = deadline
            self._manager.schedule_sweep(deadline)

    def _timed_out(self, exchange: StreamExchange) -> None:
        timeouts = exchange.timeouts
        assert timeouts is not None
        expired = timeouts.expired(self.now)
        if expired == NOT_EXPIRED:
            self._schedule_deadline(exchange, timeouts)
            return
        self._release_server(exchange, ErrorCodes.CANCEL)
        service = exchange.service_name(self._options.service)
        if not exchange.status:
            if not self._retry_timeout(exchange, expired):
                self._reply(exchange, timeout_reply(service, expired, timeouts))
            return
        reply = stream_timeout_reply(service, expired, timeouts)
        if exchange.response_received or exchange.received.grpc:
            self._end_early(exchange, reply)
            return
        if expired == IDLE and exchange.to_client:  # the client has stopped reading
            self._record_disconnect(exchange)
        else:
            exchange.local_reply = reply
            self._record_abort(exchange, ABORTED, exchange.status if reply.reason is IDLE_STREAM else 0)
        self._endpoint.reset(exchange.client_stream_id, ErrorCodes.INTERNAL_ERROR)
        self._remove(exchange)

    # To and from the server

    def _send(self, exchange: StreamExchange, server: Upstream) -> bool:
        """Open a stream and send the request as received so far; return False if no stream can be opened."""
        if not server.open(exchange):
            return False
        self._unflushed.add(server)
        if exchange.no_body:
            exchange.request_forwarded = True
        elif exchange.to_server:
            self._pump_to_server(exchange)
        self._update_timeouts(exchange)
        return True

    def _request_data(self, exchange: StreamExchange, event: DataReceived) -> None:
        data = event.data
        if exchange.request_transform is not None:
            try:
                data = transformed_piece(exchange.request_transform, data, end=event.end)
            except BadRequest as error:
                self._endpoint.acknowledge(exchange.client_stream_id, event.flow_bytes)
                self._revoke(exchange, error.reply())
                return
        size = len(data)
        if exchange.body_copy is not None and exchange.pause_future is None:
            exchange.body_copy.add(data)
        if event.end:
            exchange.request_complete = True
        elif not size:
            self._endpoint.acknowledge(exchange.client_stream_id, event.flow_bytes)
            return
        server = exchange.server
        if (
            server is not None
            and not exchange.to_server
            and server.try_send_data(exchange.server_stream_id, data, end=event.end)
        ):
            # The common case: nothing is queued.
            self._unflushed.add(server)
            self._endpoint.acknowledge(exchange.client_stream_id, event.flow_bytes)
            if exchange.replay is not None:
                exchange.replay.add(data, end=event.end)
            if event.end:
                exchange.request_forwarded = True
            self._update_memory_usage(exchange)
        else:
            add_data(exchange.to_server, data, event.flow_bytes, end=event.end)
            exchange.waiting_bytes += size
            self._pump_to_server(exchange)
        if not event.end and not exchange.to_server and not exchange.finished:
            self._endpoint.grow_stream_window(exchange.client_stream_id)
        self._update_timeouts(exchange)

    def _request_trailers(self, exchange: StreamExchange, trailers: FieldList) -> None:
        exchange.to_server.append(Part(b"", 0, end=True, trailers=exchange.admit_trailers(trailers)))
        exchange.request_complete = True
        self._update_timeouts(exchange)
        self._pump_to_server(exchange)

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
                exchange.request_forwarded = True
        self._update_memory_usage(exchange)

    def _transform(self, exchange: StreamExchange, transform: BodyTransform) -> None:
        if exchange.server is not None:
            self._unflushed.add(exchange.server)
        transform_queued_parts(exchange, transform, self._endpoint)
        if exchange.transform_budget == 0:
            exchange.transform_budget = -1
            self._manager.loop.call_soon(self._continue_transform, exchange)
        self._update_memory_usage(exchange)

    def _continue_transform(self, exchange: StreamExchange) -> None:
        exchange.transform_budget = TURN_BYTES
        if not exchange.finished:
            self.now = monotonic()
            self._pump_to_client(exchange)
            self.flush()

    def _pump_to_client(self, exchange: StreamExchange) -> None:
        transform = exchange.response_transform
        if transform is not None:
            self._transform(exchange, transform)
            if exchange.response_transform is not None:
                return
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
            return
        self._update_memory_usage(exchange)
        if exchange.reset_code is not None and not exchange.finished:
            self._reset_after_queued_data(exchange, exchange.reset_code)

    def _update_memory_usage(self, exchange: StreamExchange) -> None:
        """Charge the exchange's buffers to the memory budget; drop it if its initial window exceeds the budget."""
        buffered = exchange.head_bytes + exchange.waiting_bytes
        if exchange.replay is not None:
            buffered += exchange.replay.size
        growth = buffered - exchange.counted_bytes
        if not growth or exchange.finished:
            return
        exchange.counted_bytes = buffered
        memory = self._manager.memory
        memory.hold(growth)
        if growth > 0 and memory.is_exceeded and self._fills_implied_credit(exchange):
            memory.overruns += 1
            text = f"dropped a request from {self.client.name}: the proxy's buffer limit is exceeded"
            self._manager.burst_log.warning(text)
            self._record_abort(exchange)
            self._release_server(exchange, ErrorCodes.CANCEL)
            self._endpoint.reset(exchange.client_stream_id, ErrorCodes.ENHANCE_YOUR_CALM)
            self._remove(exchange)

    def _fills_implied_credit(self, exchange: StreamExchange) -> bool:
        """Whether an exchange holds data for which the memory budget has not made room."""
        if exchange.counted_bytes - exchange.head_bytes <= MIN_WINDOW_BYTES:
            return False
        if not exchange.to_client:
            return self._endpoint.has_implied_credit(exchange.client_stream_id)
        return exchange.server is not None and exchange.server.has_implied_credit(exchange.server_stream_id)

    def _response_sent(self, exchange: StreamExchange) -> None:
        """End the exchange: all of its response was sent."""
        exchange.pipeline.on_end(exchange, self.now)
        if not exchange.request_complete:
            self._discard_request(exchange.client_stream_id)
        self._release_server(exchange, None if exchange.request_forwarded else ErrorCodes.NO_ERROR)
        self._remove(exchange)

    # ExchangeOwner

    def response_began(self, exchange: StreamExchange, status: int, message: FieldList, *, end: bool) -> None:
        if status >= 200:
            exchange.status = status
            if exchange.replay is not None:
                exchange.replay.drop()
                self._update_memory_usage(exchange)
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
                if end and exchange.response_transform is not None and not exchange.grpc_status:
                    self._endpoint.send_fields(exchange.client_stream_id, message, end=False)
                    self.response_data(exchange, b"", 0, end=True)
                    return
        self._update_timeouts(exchange)
        self._endpoint.send_fields(exchange.client_stream_id, message, end=end)
        if end:
            self._response_sent(exchange)

    def response_data(self, exchange: StreamExchange, data: bytes, flow_bytes: int, *, end: bool) -> None:
        size = len(data)
        exchange.response_bytes += size
        if exchange.timeouts is not None:
            exchange.timeouts.active_at = self.now
        client = self._endpoint
        server = exchange.server
        if not size and not end:
            if server is not None:
                server.acknowledge(exchange.server_stream_id, flow_bytes)
        elif (
            server is not None
            and not exchange.to_client
            and exchange.response_transform is None
            and client.try_send_data(exchange.client_stream_id, data, end=end)
        ):
            # The common case: nothing is queued.
            server.acknowledge(0 if end else exchange.server_stream_id, flow_bytes)
            if end:
                self._response_sent(exchange)
            else:
                server.grow_stream_window(exchange.server_stream_id)
        else:
            add_data(exchange.to_client, data, flow_bytes, end=end)
            exchange.waiting_bytes += size
            self._pump_to_client(exchange)

    def response_trailers(self, exchange: StreamExchange, trailers: FieldList) -> None:
        exchange.grpc_status = trailers.grpc_status
        if exchange.to_client or exchange.response_transform is not None:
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
            # The server does not want the rest of the request, but its response still goes to the client.
            exchange.request_forwarded = True
            return
        self._reset_after_queued_data(exchange, code)

    def _reset_after_queued_data(self, exchange: StreamExchange, code: ErrorCodes | int) -> None:
        """Reset the client's stream once it has all that the server has sent."""
        if exchange.to_client and exchange.response_transform is None:
            exchange.reset_code = int(code)
            return
        self._record_abort(exchange)
        self._endpoint.reset(exchange.client_stream_id, code)
        self._remove(exchange)

    def server_ended(self, exchange: StreamExchange, error: Exception | None) -> None:
        self.now = monotonic()
        if exchange.response_received:
            exchange.request_forwarded = True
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
        """End a partly sent response after its upstream connection was released.

        A gRPC call ends with the status for ``reply``; any other stream is reset.
        """
        exchange.deadline, exchange.timeouts = NEVER, None
        if exchange.response_received:
            exchange.request_forwarded = True  # complete, but the client has not read all of it yet
            return
        if not exchange.received.grpc:
            self._reset_after_queued_data(exchange, code)
            return
        reply = exchange.pipeline.on_local_reply(exchange, reply)
        exchange.grpc_status = grpc_status_of(reply.status)
        trailers = FieldList(grpc_error_trailers(reply.status, reply.message))
        exchange.to_client.append(Part(b"", 0, end=True, trailers=trailers))
        exchange.waiting_bytes += trailers.size
        self._pump_to_client(exchange)

    def flush(self) -> None:
        self._flush_servers()
        self._endpoint.flush()

    def _flush_servers(self) -> None:
        if self._unflushed:
            unflushed, self._unflushed = self._unflushed, set()
            for server in unflushed:
                server.flush()

    # Closing

    def _reply(self, exchange: StreamExchange, reply: LocalReply) -> None:
        """Send a local reply, which ends the exchange."""
        pipeline, grpc, stream_id = exchange.pipeline, exchange.received.grpc, exchange.client_stream_id
        reply = pipeline.on_local_reply(exchange, reply)
        head, body = local_response(reply, grpc=grpc)
        pipeline.on_response(exchange, head)
        # A body that does not fit the window is neither sent nor declared: a wrong length would make the response
        # malformed (RFC 9113, section 8.1.1). A reply to HEAD declares the body that it omits.
        fits = exchange.method != b"HEAD" and len(body) <= self._endpoint.core.sendable_bytes(stream_id)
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
        self._discard_request(stream_id)

    def _revoke(self, exchange: StreamExchange, reply: LocalReply) -> None:
        """End an exchange that the filters no longer allow."""
        if not exchange.status:
            self._reply(exchange, reply)
            return
        self._release_server(exchange, ErrorCodes.CANCEL)
        for part in exchange.to_client:
            exchange.waiting_bytes -= part.trailers.size if part.trailers is not None else len(part.data)
        exchange.to_client = []
        self._end_early(exchange, reply, ErrorCodes.CANCEL)

    def _discard_request(self, stream_id: int) -> None:
        """After an early response, discard the rest of the request, and delay the reset.

        Some clients lose a response that arrives together with a reset (RFC 9113, section 8.1).
        """
        if not self._endpoint.core.is_open(stream_id):
            return
        self._responded_early.append(stream_id)
        if len(self._responded_early) > RESPONDED_EARLY_MAX:  # more would exhaust the client's stream limit
            self._endpoint.reset(self._responded_early.pop(0), ErrorCodes.NO_ERROR)
        self._manager.loop.call_later(self._options.linger_s, self._stop_upload, stream_id)

    def _stop_upload(self, stream_id: int) -> None:
        if stream_id in self._responded_early:
            self._responded_early.remove(stream_id)
        self._endpoint.reset(stream_id, ErrorCodes.NO_ERROR)
        self._endpoint.flush()

    def _refuse(self, exchange: StreamExchange) -> None:
        """Refuse a request that was not processed: the client may send it again on another connection."""
        self._record_abort(exchange)
        self._release_server(exchange, ErrorCodes.CANCEL)
        self._endpoint.reset(exchange.client_stream_id, ErrorCodes.REFUSED_STREAM)
        self._remove(exchange)

    def _release_server(self, exchange: StreamExchange, code: ErrorCodes | int | None) -> None:
        server = exchange.server
        if server is not None:
            self._unflushed.add(server)
            server.release(exchange, code)

    def _remove(self, exchange: StreamExchange) -> None:
        if exchange.finished:
            return
        exchange.finished = True
        del self._exchanges[exchange.client_stream_id]
        self._endpoint.stream_ended(exchange.client_stream_id)
        if exchange.to_server:
            # Return the credit for bytes never forwarded, or the connection's window would shrink permanently.
            for part in exchange.to_server:
                self._endpoint.acknowledge(exchange.client_stream_id, part.flow_bytes)
            exchange.to_server = []
        if exchange.to_client:
            exchange.to_client = []
        self._manager.memory.hold(-exchange.counted_bytes)
        exchange.counted_bytes = 0
        exchange.pipeline.on_close(exchange)
        self._exchange_ended(exchange)

    def _record_disconnect(self, exchange: StreamExchange) -> None:
        """Record that the client ends an exchange. A response that has started keeps its status."""
        exchange.pipeline.on_client_left(exchange, self.now)
        self._record_abort(exchange, ABORTED, exchange.status)

    def _record_abort(self, exchange: StreamExchange, origin: str = ABORTED, status: int = 0) -> None:
        """Record that an exchange ends without a complete response."""
        exchange.status, exchange.grpc_status, exchange.origin = status, b"", origin
        exchange.pipeline.on_end(exchange, self.now)
