# mypy: disable-error-code="explicit-override"
"""Downstream HTTP/1.1 connections: runs each request through the pipeline, and relays it and its response.

:mod:`proxy.http.h1.request_reader` reads the requests. Subclasses in :mod:`proxy.router` choose the upstream.
"""

from typing import Final

from proxy.channels.socket_channel import SocketChannel
from proxy.errors import StreamClosed, Truncated
from proxy.http.body import BodyTransform, transformed_piece
from proxy.http.client import Client
from proxy.http.errors import BadRequest, OutOfMemoryBudget, describe_failure, stream_timeout_reply, timeout_reply
from proxy.http.exchange import Exchange
from proxy.http.h1.head import Http1Response, add_host, local_response, requests_connection_auth, trailer_lines
from proxy.http.h1.parser import Message
from proxy.http.h1.request_reader import RequestReader
from proxy.http.h1.transformed_response import TransformedResponse
from proxy.http.h1.tunnel import Tunnel
from proxy.http.h1.upstream import UpstreamConnection, coalesce
from proxy.http.manager import ConnectionManager
from proxy.http.pipeline import Pause, Pipeline
from proxy.http.timeouts import IDLE, NEVER, NOT_EXPIRED, Timeouts
from proxy.message.headers import headers_of
from proxy.message.local_reply import (
    ABORTED,
    HEADERS_TIMEOUT,
    IDLE_STREAM,
    OUT_OF_MEMORY,
    UPSTREAM_FAILED,
    LocalReply,
)
from proxy.net.channel import Data

_CHUNKED: Final = headers_of([(b"transfer-encoding", b"chunked")])


class Http1Connection(RequestReader):
    """A client's connection, with the upstream connection of its active request.

    `RequestReader` describes the phases and their flags. This class adds the response's progress:

    - Between requests: ``_exchange`` and ``_replay`` are None. ``_server`` may be kept from the last request.
    - Before the response: ``_exchange`` has no status. A failure can still end in a local reply or, while there is a
      ``_replay``, in a retry.
    - During the response: ``_exchange`` has a status. A failure can only abort the connection. ``_stalled`` begins
      here.
    - In a tunnel: ``_exchange`` remains although no request is active, so that a new denial can end the tunnel.

    ``_connection_auth`` is never cleared.
    """

    def __init__(self, manager: ConnectionManager, client: Client, *, replay_bytes_max: int) -> None:
        super().__init__(manager, client)
        self._exchange: Exchange | None = None
        """The exchange of the active request, or of the request that opened the tunnel."""
        self._pipeline = manager.pipeline
        """The pipeline of that exchange."""
        self._replay: list[bytes] | None = None
        """The data sent for the active request, kept while it may be retried."""
        self._replay_bytes = 0
        self._replay_bytes_max = replay_bytes_max
        self._server: UpstreamConnection | None = None
        """The connection on which the active request is sent."""
        self._connection_auth = False
        """Whether the client uses connection-based authentication, such as NTLM.

        If so, its upstream connection is never shared, and the two connections close together.
        """
        self._stalled = False
        """Whether the client has half-closed, and no response data has arrived since."""
        manager.add(self)

    # Hooks for the router

    def _route(self, message: Message, exchange: Exchange) -> None:
        """Handle a request that has passed the filters: :meth:`_start_forwarding` it, or reply."""
        raise NotImplementedError

    def _connect(self, message: Message) -> None:
        """Find an upstream connection for the active request and :meth:`_send` it there, now or later, or reply."""
        raise NotImplementedError

    def _retry(self, server: UpstreamConnection, error: Exception | None, message: Message) -> bool:
        """Handle the loss of the upstream connection before a response. Return False to have a 502 sent."""
        raise NotImplementedError

    def _retry_timeout(self, message: Message, expired: int) -> bool:
        """Handle a timeout before the response started. Return False to have a 504 sent."""
        return False

    def _should_discard(self, head: Http1Response) -> bool:
        """Whether a response is discarded in favour of another attempt."""
        return False

    def _release_server(self, server: UpstreamConnection, status: int) -> None:
        """Release the upstream connection after a complete response. It can be reused unless ``lost`` is set."""

    def _bad_gateway(self, failure: str) -> None:
        """Reply that the server sent no valid response."""
        service = self._exchange.service_name("") if self._exchange is not None else ""
        self._reply(self._manager.bad_gateway(failure, service))

    # For the connection's manager

    def recheck(self) -> int:
        """Run the filters again for the request in flight; return 1 if it was ended.

        If the response has not started, the client gets the local reply; otherwise the connection is aborted.
        """
        exchange = self._exchange
        if exchange is None or self._done:
            return 0
        reply = self._pipeline.on_policy_change(exchange)
        if reply is None:
            return 0
        if exchange.status:
            self.terminate(StreamClosed(reply.message))
        else:
            self._drop_server()
            self._reply(reply)
            self._advance()
        return 1

    def waiting_for_client(self, since: float) -> bool:
        """Whether a request that started before ``since`` is waiting for its client."""
        message, exchange = self._active, self._exchange
        if self._tunnelled or (exchange is not None and exchange.started > since):
            return False
        if self._client_full:
            return True
        if self._server_backpressure or self._connecting:
            return False  # the server, not the client, is stalling the body
        return message is not None and message.head is not None and bool(message.head.length) and not message.complete

    def abandoned(self, since: float) -> bool:
        """Whether the client has half-closed, and a request that started before ``since`` still has no response."""
        exchange = self._exchange
        return self._client_ended and exchange is not None and exchange.started <= since and not exchange.status

    def exchanges(self) -> list[Exchange]:
        """Return the requests in flight."""
        return [] if self._exchange is None else [self._exchange]

    def bytes_transferred(self) -> int:
        """Return how many bytes were received from the client or written to its transport."""
        channel = self._channel
        if not isinstance(channel, SocketChannel):
            return 0
        return channel.received + channel.sent

    def client_is_reading(self) -> None:
        """Restart the idle timeout of a response that waits for room in the client's transport."""
        timeouts = self._exchange.timeouts if self._exchange is not None else None
        if timeouts is not None and self._client_full:
            timeouts.active_at = self._now()

    def terminate(self, error: Exception | None = None) -> None:
        """Drop both connections immediately, with everything in flight."""
        if not self._done:
            if self._client_ended:  # many servers abort their response when the client closes its side
                self._record_disconnect()
            self._record_end(0, ABORTED)
            self._channel.abort(error)
            self._finish()

    def drain(self) -> None:
        """Close when idle; a response in flight gets ``Connection: close``."""
        server = self._server
        if server is not None and server.head is None:
            server.keep_client = False
        super().drain()

    def expire(self) -> None:
        """Handle a deadline that has passed."""
        exchange = self._exchange
        timeouts = exchange.timeouts if exchange is not None else None
        if not self._tunnelled or exchange is None or timeouts is None:
            super().expire()
        elif timeouts.expired(self._now()) != NOT_EXPIRED:
            reply = stream_timeout_reply(exchange.service_name(self._options.service), IDLE, timeouts)
            self._pipeline.on_tunnel_timeout(exchange, reply)
            self.terminate(StreamClosed(f"idle timeout after {timeouts.idle_s:g} s"))
        else:
            self._schedule_deadline(timeouts)

    # Channel: called by the client's connection

    def write_eof(self) -> None:
        """Handle EOF from the client."""
        self._client_left()
        super().write_eof()

    def _client_left(self) -> None:
        if self._active is not None and self._exchange is not None and not self._client_ended:
            self._pipeline.on_client_left(self._exchange, self._now())

    def abort(self, error: Exception | None = None) -> None:
        """Handle the loss of the client's connection."""
        self._client_left()
        self._record_disconnect()
        self._finish()

    def pause_reading(self) -> None:
        self._client_full = True
        if self._server is not None:
            self._server.channel.pause_reading()

    def resume_reading(self) -> None:
        self._client_full = False
        if self._server is not None:
            self._server.channel.resume_reading()
        if not self._done:
            self._advance()

    # Requests

    def _start_request(self, message: Message) -> None:
        exchange = self._exchange = Exchange(self.client, "http/1.1", self._now())
        self.deadline = NEVER
        head = message.head
        if head is not None:
            if head.http10:
                add_host(head, self._options.service)
            exchange.receive(head)
        pipeline = self._pipeline = self._select_pipeline(exchange)
        if message.rejection is not None:
            self._reject(message)
            return
        verdict = pipeline.on_request(exchange)
        if verdict is None:
            self._route(message, exchange)
        elif isinstance(verdict, Pause):
            self._connecting = True
            pipeline.wait(exchange, verdict, self._resume)
        else:
            self._reply(verdict)

    def _select_pipeline(self, exchange: Exchange) -> Pipeline:
        """Return the pipeline for a new request."""
        return self._manager.pipeline

    def _resume(self, exchange: Exchange, reply: LocalReply | None) -> None:
        message = self._active
        if message is None or self._done:
            return
        self._connecting = False
        if reply is None:
            self._route(message, exchange)
        else:
            self._reply(reply)
        self._advance()

    def _start_forwarding(self, message: Message, exchange: Exchange) -> None:
        """Start forwarding the active request with the changes that the filters made."""
        head = message.head
        assert head is not None
        head.upgrade = exchange.upgrade
        headers = exchange.headers
        if exchange.request_transform is not None and head.length:
            headers = headers.plus(_CHUNKED)
        self._replay = [head.serialize(exchange.target, headers)]
        self._replay_bytes = 0
        exchange.request_complete = message.complete
        if exchange.timeouts is not None:
            self._update_timeouts(exchange, exchange.timeouts, sent=False)
        self._connect(message)

    def _send(self, message: Message, server: UpstreamConnection) -> None:
        """Send the active request from its beginning."""
        head, replay, exchange = message.head, self._replay, self._exchange
        assert head is not None
        assert replay is not None
        assert exchange is not None
        self._connecting = False
        if server is not self._server:
            self._server = server
            self._server_backpressure = False
            if self._client_full:
                server.channel.pause_reading()
        if exchange.timeouts is not None:
            self._update_timeouts(exchange, exchange.timeouts, sent=True)
        server.begin(head, keep_client=head.keep_alive and not self._draining)
        if head.has_body:
            self._request_sent = False
            self._forward(message, list(replay))
        else:
            self._request_sent = True
            server.channel.write(replay[0])

    def _continue_request(self, message: Message) -> None:
        self._forward(message, [])

    def _forward(self, message: Message, out: list[bytes]) -> None:
        """Send ``out``, then the body data received for the active request."""
        server, exchange = self._server, self._exchange
        if server is not None and exchange is not None and exchange.request_transform is not None:
            self._transform_body(message, exchange.request_transform)
        if message.rejection is not None:
            responding = server is not None and server.head is not None
            self._drop_server()
            if responding:
                self.terminate()
            else:
                self._reject(message)
            return
        if server is None or exchange is None:
            return
        if not self._request_sent or message.body:
            pieces = self._pop_body(message, exchange)
            if message.complete:
                self._request_sent = True
            if pieces:
                self._store_for_replay(pieces)
                out += pieces
        if out:
            for piece in coalesce(out):
                server.channel.write(piece)

    def _transform_body(self, message: Message, transform: BodyTransform) -> None:
        """Transform the body data received so far, or reject the request."""
        try:
            output = transformed_piece(transform, b"".join(message.body), end=message.complete and not message.sent)
        except BadRequest as error:
            message.rejection = error
            return
        message.body.clear()
        if output:
            message.body.append(output)

    def _pop_body(self, message: Message, exchange: Exchange) -> list[bytes]:
        """Return the body data received since the last call, framed for the server."""
        chunked = message.head is not None and (message.head.chunked or exchange.request_transform is not None)
        pieces: list[bytes] = []
        if message.body:
            for piece in message.body:
                if exchange.body_copy is not None:
                    exchange.body_copy.add(piece)
                if chunked:
                    pieces += (b"%x\r\n" % len(piece), piece, b"\r\n")
                else:
                    pieces.append(piece)
            message.body.clear()
            self._record_activity()
        if message.complete and not message.sent:
            message.sent = exchange.request_complete = True
            if chunked:
                trailers = self._pipeline.request_trailers(exchange, message.trailers)
                pieces.append(b"0\r\n" + trailer_lines(trailers) + b"\r\n")
            if exchange.timeouts is not None:
                self._update_timeouts(exchange, exchange.timeouts, sent=True)
        return pieces

    def _store_for_replay(self, pieces: list[bytes]) -> None:
        if self._replay is not None:
            self._replay_bytes += sum(map(len, pieces))
            if self._replay_bytes > self._replay_bytes_max:
                self._replay = None
            else:
                self._replay += pieces

    def _reject(self, message: Message) -> None:
        """Reply to a malformed request, and close."""
        rejection = message.rejection
        assert rejection is not None
        if rejection.reason is OUT_OF_MEMORY:
            self._manager.burst_log.warning(f"{self._options.service!r}: rejected a request: {rejection}")
        self._reply(rejection.reply(), close=True)

    # Timeouts

    def _update_timeouts(self, exchange: Exchange, timeouts: Timeouts, *, sent: bool) -> None:
        if exchange.request_complete:
            timeouts.await_response(self._now(), sent=sent)
        self._schedule_deadline(timeouts)

    def _schedule_deadline(self, timeouts: Timeouts) -> None:
        self.deadline = timeouts.deadline
        self._manager.schedule_sweep(self.deadline)

    def _record_activity(self) -> None:
        timeouts = self._exchange.timeouts if self._exchange is not None else None
        if timeouts is not None and timeouts.idle_s:
            timeouts.active_at = self._now()

    def _deadline_passed(self, message: Message) -> None:
        exchange = self._exchange
        assert exchange is not None
        timeouts = exchange.timeouts
        expired = timeouts.expired(self._now()) if timeouts is not None else NOT_EXPIRED
        service = exchange.service_name(self._options.service)
        if self._client_full:
            self._stalled = False  # it is the client that pauses. If it has gone, the data in transit will show that.
        if exchange.status and (self._stalled or expired != NOT_EXPIRED):
            if timeouts is None or self._stalled or (expired == IDLE and self._client_full):
                self._record_disconnect()  # the client has gone, or has stopped reading
            else:
                reply = exchange.local_reply = stream_timeout_reply(service, expired, timeouts)
                self._record_end(exchange.status if reply.reason is IDLE_STREAM else 0, ABORTED)
            self.terminate()
        elif timeouts is None:
            self.deadline = NEVER
        elif expired == NOT_EXPIRED:
            self._schedule_deadline(timeouts)
        else:
            self._drop_server()
            self._connecting = False
            if not self._retry_timeout(message, expired):
                self._reply(timeout_reply(service, expired, timeouts))
            self._advance()

    def _head_timed_out(self) -> None:
        self._active = Message(None)
        self._exchange = Exchange(self.client, "http/1.1", self._now() - self._options.head_timeout_s)
        self._pipeline = self._manager.pipeline
        self._reply(LocalReply(408, HEADERS_TIMEOUT, "the request's headers took too long"))

    def _is_responding(self) -> bool:
        return self._server is not None and self._server.busy and self._server.head is not None

    def _half_close_upstream(self) -> None:
        server = self._server
        if server is None or not (self._request_sent or self._is_responding()):
            return
        if server.end_requests() and server.head is not None:
            # A client that has disconnected, rather than half-closed, is noticed only when the app sends more data.
            self._stalled = True
            self.deadline = min(self.deadline, self._deadline_after(self._half_close_timeout_s()))
            self._manager.schedule_sweep(self.deadline)

    def _half_close_timeout_s(self) -> float:
        head = self._active.head if self._active is not None else None
        if head is not None and head.has_body:
            return self._options.half_close_upload_timeout_s
        return self._options.half_close_timeout_s

    # ResponseHandler: called by the upstream connection

    def response_head(self, server: UpstreamConnection, head: Http1Response) -> bool:
        exchange = self._exchange
        if server is not self._server or exchange is None:
            return True
        if self._should_discard(head):
            return False
        exchange.status = head.status
        if not self._request_sent and self._closes_after_early(head):
            server.keep_client = False
        if exchange.timeouts is not None:
            exchange.timeouts.response_started()
        if self._pipeline.edits_responses:
            self._pipeline.on_response(exchange, head)
            if exchange.response_transform is not None:
                TransformedResponse(self, exchange.response_transform).start(server, head)
        return True

    def _closes_after_early(self, head: Http1Response) -> bool:
        """Whether a response announces the end of the connection, because it will likely end before its request.

        A client that has sent everything could otherwise reuse the connection while it closes. A success may stream
        beside the upload, and a login such as NTLM needs its connection, so both keep the chance to outlast it.
        """
        message = self._active
        if message is None or message.head is None or message.complete:
            return False
        if head.length == 0 or head.status == 204:
            return True
        is_login = self._connection_auth or message.head.connection_auth or requests_connection_auth(head)
        return head.status >= 300 and not is_login

    def client_is_full(self) -> bool:
        """Whether the client is applying backpressure."""
        return self._client_full

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        exchange = self._exchange
        if server is self._server and exchange is not None:
            self._stalled = False
            if exchange.timeouts is not None:
                self._record_activity()
            if self._pipeline.observes:
                exchange.response_bytes += sum(map(len, pieces))
            for piece in coalesce(pieces):
                self._channel.write(piece)

    def response_complete(self, server: UpstreamConnection) -> None:
        message, head, exchange = self._active, server.head, self._exchange
        if server is not self._server or message is None or head is None or exchange is None:
            return
        now = self._now()
        self._pipeline.on_end(exchange, now)
        if not (server.reusable and self._request_sent):
            server.close()
            self._server = None
        keep_client = server.keep_client  # read it now: once released, the connection may serve another request
        connection_auth, status = message.head is not None and message.head.connection_auth, head.status
        if self._connection_auth or connection_auth or status == 401 or status == 407:
            self._connection_auth = self._connection_auth or connection_auth or requests_connection_auth(head)
            keep_client = keep_client and not (self._connection_auth and self._server is None)
        self._release_server(server, status)
        self._close_exchange()
        idle_s = self._options.idle_timeout_s
        self.deadline = now + idle_s if idle_s else NEVER
        if not message.complete or not keep_client:
            self._close()
            return
        if self._parser.after_upgrade is not None:
            self._parser.resume()
        self._advance()

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        message, exchange = self._active, self._exchange
        if server is not self._server or message is None or exchange is None:
            return
        exchange.status = 200 if exchange.method == b"CONNECT" else 101
        self._pipeline.on_end(exchange, self._now())
        self._active = self._replay = None
        self._tunnelled = True
        self.deadline = NEVER
        if exchange.timeouts is not None:
            exchange.timeouts.upgraded()
            self._schedule_deadline(exchange.timeouts)
        early_data = [*message.body, self._parser.after_upgrade or b"", *self._backlog]
        self._backlog.clear()
        on_activity = self._record_activity if self.deadline != NEVER else None
        Tunnel(self._channel, server.channel, self._tunnel_ended, on_activity)
        for data in early_data:
            if data:
                server.channel.write(data)
        if rest:
            self._channel.write(rest)
        if self._client_ended:
            self._channel.peer.write_eof()
        if self._reading_paused and not self._server_backpressure:
            self._channel.resume_reading()

    def _tunnel_ended(self) -> None:
        self._server = None  # its channel has ended already
        self._finish()

    def server_lost(self, server: UpstreamConnection, error: Exception | None) -> None:
        if server is not self._server:
            return
        self._server = None
        self._server_backpressure = False
        message = self._active
        if message is None:
            if self._connection_auth:
                self._close()
            else:
                self._update_state()
        elif server.head is not None:
            self.terminate(error or Truncated("connection closed"))
        elif self._connection_auth and server.request_count > 1 and not server.response_began:
            self.terminate(error)
        elif isinstance(error, OutOfMemoryBudget):
            self._manager.burst_log.warning(f"{self._options.service!r}: {error}")
            self._reply(error.reply())
            self._advance()
        elif not self._retry(server, error, message):
            self._bad_gateway(describe_failure(error, started=server.response_began))
            self._advance()

    def server_backpressure(self, server: UpstreamConnection, full: bool) -> None:
        if server is self._server:
            self._server_backpressure = full
            if full:
                self._update_state()
            else:
                self._advance()

    # Teardown

    def _reply(self, reply: LocalReply, *, close: bool = False) -> None:
        """Send a local reply to the active request, which ends it."""
        message, exchange, pipeline = self._active, self._exchange, self._pipeline
        assert message is not None
        assert exchange is not None
        head = message.head
        self._connecting = False
        close = close or head is None or not head.keep_alive or not message.complete or self._draining
        reply = pipeline.on_local_reply(exchange, reply)
        headers, body = reply.content()
        response = local_response(reply.status, headers)
        pipeline.on_response(exchange, response)
        extra = b"content-length: %d\r\n" % len(body) if reply.status != 204 else b""
        if close:
            extra += b"connection: close\r\n"
        elif head is not None and head.http10:
            extra += b"connection: keep-alive\r\n"
        exchange.status = reply.status
        if exchange.is_abandoned and reply.reason is UPSTREAM_FAILED:
            # Many servers close their side once the client has. That is no invalid response.
            exchange.status = 0
            exchange.origin = ABORTED
            exchange.local_reply = None
        pipeline.on_end(exchange, self._now())
        self._close_exchange()
        self.deadline = self._deadline_after(self._options.idle_timeout_s)
        self._channel.write(response.serialize(extra=extra, body=b"" if exchange.method == b"HEAD" else body))
        if close:
            self._close()
        elif self._parser.after_upgrade is not None and not self._done:
            self._parser.resume()

    def _record_end(self, status: int, origin: str) -> None:
        """Record that the active request, if there is one, ends without a complete response."""
        exchange = self._exchange
        if self._active is not None and exchange is not None:
            self._active = None
            exchange.status, exchange.origin = status, origin
            self._pipeline.on_end(exchange, self._now())

    def _record_disconnect(self) -> None:
        """Record that the client ends the active request. A response that has started keeps its status."""
        self._record_end(self._exchange.status if self._exchange is not None else 0, ABORTED)

    def _close_exchange(self) -> None:
        """Release what the active request holds."""
        exchange = self._exchange
        self._active = self._replay = self._exchange = None
        if exchange is not None:
            self._pipeline.on_close(exchange)

    def _drop_server(self) -> None:
        server, self._server = self._server, None
        self._server_backpressure = False
        if server is not None:
            server.close()

    def _finish(self) -> None:
        if self._done:
            return
        self._record_end(0, ABORTED)
        super()._finish()
        self._close_exchange()
        self._manager.connections.discard(self)
        on_close, self.client.on_close = self.client.on_close, None
        if on_close is not None:
            on_close()
