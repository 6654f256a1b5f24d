"""Downstream connections of HTTP/1.1: each request is sent to a server, and its response back to the client.

:mod:`proxy.http.h1.request_reader` reads the requests. Subclasses choose the server: the local app
(:mod:`proxy.router.h1_app`) or an instance in the mesh (:mod:`proxy.router.h1`).
"""

from __future__ import annotations

from collections.abc import Callable

from proxy.http.errors import OutOfMemoryBudget, why_unusable
from proxy.http.h1.head import add_host, asks_for_login, trailer_lines
from proxy.http.h1.parser import OVERLOADED, Message
from proxy.http.h1.request_reader import RequestReader
from proxy.http.h1.tunnel import Tunnel
from proxy.http.h1.upstream import UpstreamConnection, joined
from proxy.http.manager import NEVER, ConnectionManager
from proxy.http.options import LIMITED, HttpStats
from proxy.http.replies import local_reply
from proxy.net.channel import Channel, Data
from proxy.telemetry.tracing import RequestTrace


class DownstreamConnection(RequestReader):
    """A client's connection, with the upstream connection of its active request."""

    def __init__(
        self,
        manager: ConnectionManager,
        channel: Channel,
        stats: HttpStats,
        on_done: Callable[[], None] | None,
        *,
        replay_bytes_max: int,
    ) -> None:
        super().__init__(manager, channel, stats, on_done)
        self._replay: list[bytes] | None = None
        """What was sent of the active request, while it may be sent again."""
        self._replay_bytes = 0
        self._replay_bytes_max = replay_bytes_max
        self._server: UpstreamConnection | None = None
        """The connection on which the active request is sent; after a login, which stays with this client."""
        self._login = False
        """Whether the client has begun a login that holds for the upstream connection: nobody else may use that, and
        the two end together."""
        self._silent = False
        """Whether the response has paused since the client ended its side."""
        self._started = self._loop.time()
        self._complete_at = NEVER
        """When the active request was complete; kept where its response has a time limit."""
        self._response_bytes = 0
        """Bytes of the active request's response; counted when requests are logged or traced."""
        self._retry_after_s = 0
        """When the client may ask again, as the next reply of our own says; 0: it says nothing."""
        self._tracer = manager.tracer
        self._trace: RequestTrace | None = None
        """How the active request's trace context is handled; None: passed on as it came."""

    # Hooks for subclasses

    def _route(self, message: Message) -> None:
        """Route the active request: :meth:`_launch` it, or reply."""
        raise NotImplementedError

    def _connect(self, message: Message) -> None:
        """Find an upstream connection for the active request and :meth:`_send` it there, now or later, or reply."""
        raise NotImplementedError

    def _retry(self, server: UpstreamConnection, error: Exception | None, message: Message) -> bool:
        """Handle the loss of the upstream connection before a response; return whether the request was sent again."""
        raise NotImplementedError

    def _release_server(self, server: UpstreamConnection) -> None:
        """Release the upstream connection after a complete response. It can take another request unless it is
        ``lost``."""
        raise NotImplementedError

    def _remote_party(self) -> tuple[str, str]:
        """Return service and instance of the remote party, as far as known."""
        raise NotImplementedError

    def _timed_out(self, message: Message) -> None:
        """Handle a response that did not begin in time. The upstream connection is dropped already."""
        self._reply(504, f"{self._options.service!r} did not answer in time", "timeout")

    def _launch(self, message: Message, head: bytes) -> None:
        """Start sending the active request with this head."""
        self._replay = [head]
        self._replay_bytes = 0
        self.deadline = NEVER
        if message.complete:
            self._await_response()
        self._connect(message)

    def _send(self, message: Message, server: UpstreamConnection) -> None:
        """Send the active request from its beginning."""
        head, replay = message.head, self._replay
        assert head is not None
        assert replay is not None
        self._connecting = False
        if server is not self._server:
            self._server = server
            self._server_full = False
            if self._full:
                server.channel.pause_reading()
        server.begin(head, keep_client=head.keep_alive and not self._manager.draining)
        if head.has_body:
            self._request_sent = False
            self._forward(message, list(replay))
        else:
            self._request_sent = True
            server.channel.write(replay[0])

    def _await_response(self) -> None:
        """Start the response's time limit: the request is complete."""
        limit_s = self._response_limit_s()
        if limit_s:
            if self._complete_at == NEVER:
                self._complete_at = self._loop.time()
            self.deadline = self._complete_at + limit_s
            self._manager.note_deadline(self.deadline)

    def _response_limit_s(self) -> float:
        """Return the time that the whole response may take; 0: no limit."""
        return self._options.response_timeout_s

    def _finish_by(self) -> float:
        limit_s = self._response_limit_s()
        return self._complete_at + limit_s if limit_s else NEVER

    # Channel: called by the client's connection

    def abort(self, error: Exception | None = None) -> None:
        """Take the loss of the client's connection."""
        if self._active is not None:
            self._count(0, "cut")
        self._finish()

    def pause_reading(self) -> None:
        self._full = True
        if self._server is not None:
            self._server.channel.pause_reading()

    def resume_reading(self) -> None:
        self._full = False
        if self._server is not None:
            self._server.channel.resume_reading()
        if not self._closing:
            self._advance()

    def cut(self, error: Exception | None = None) -> None:
        """Drop both connections at once, with everything under way."""
        if not self._done:
            if self._active is not None:
                self._count(0, "cut")
            self._channel.abort(error)
            self._finish()

    def drain(self) -> None:
        """Close when idle; let a response under way announce the close."""
        server = self._server
        if server is not None and server.head is None:
            server.keep_client = False
        super().drain()

    # Requests

    def _begin(self, message: Message) -> None:
        self._response_bytes = 0
        self._trace = None
        self._started = self._loop.time()
        self._complete_at = NEVER
        head = message.head
        if message.refusal is not None or head is None:
            self._refuse(message)
            return
        if head.http10:
            add_host(head, self._options.service)
        self._route(message)

    def _more(self, message: Message) -> None:
        self._forward(message, [])

    def _deadline_passed(self, message: Message) -> None:
        if message.complete and (self._server is None or self._server.head is None):
            self._drop_server()
            self._connecting = False
            self._timed_out(message)
            self._advance()
        elif self._silent or self._finish_by() <= self._loop.time():
            self.cut()
        else:
            self.deadline = self._finish_by()
            self._manager.note_deadline(self.deadline)

    def _refuse(self, message: Message) -> None:
        refusal = message.refusal
        assert refusal is not None
        origin = "overloaded" if refusal.status == OVERLOADED else "malformed"
        if origin == "overloaded":
            self._manager.burst_log.warning(f"{self._options.service!r}: a request is refused: {refusal}")
        self._reply(refusal.status, str(refusal), origin, close=True)

    def _forward(self, message: Message, out: list[bytes]) -> None:
        """Send ``out``, then what was received of the active request's body."""
        head, server = message.head, self._server
        if message.refusal is not None:
            responding = server is not None and server.head is not None
            self._drop_server()
            if responding:
                self.cut()
            else:
                self._refuse(message)
            return
        if server is None or head is None:
            return
        if not self._request_sent or message.body:
            fresh: list[bytes] = []
            if message.body:
                if head.chunked:
                    for piece in message.body:
                        fresh += (b"%x\r\n" % len(piece), piece, b"\r\n")
                else:
                    fresh += message.body
                message.body.clear()
            if message.complete and not message.sent:
                message.sent = True
                if head.chunked:
                    trailers = trailer_lines(message.trailers) if message.keep_trailers else b""
                    fresh.append(b"0\r\n" + trailers + b"\r\n")
                self._await_response()
            if message.complete:
                self._request_sent = True
            if fresh:
                self._store_for_replay(fresh)
                out += fresh
        if out:
            for piece in joined(out):
                server.channel.write(piece)

    def _store_for_replay(self, pieces: list[bytes]) -> None:
        if self._replay is not None:
            self._replay_bytes += sum(map(len, pieces))
            if self._replay_bytes > self._replay_bytes_max:
                self._replay = None
            else:
                self._replay += pieces

    # ResponseHandler: called by the upstream connection

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        if server is self._server:
            self._silent = False
            if self._manager.on_request_ended is not None:
                self._response_bytes += sum(map(len, pieces))
            for piece in joined(pieces):
                self._channel.write(piece)

    def response_complete(self, server: UpstreamConnection) -> None:
        message, head = self._active, server.head
        if server is not self._server or message is None or head is None:
            return
        now = self._loop.time()
        self._count(head.status, "app", now)
        if not (server.reusable and self._request_sent):
            server.close()
            self._server = None
        keep_client = server.keep_client  # another request may use the connection in a moment
        request, status = message.head, head.status
        if self._login or status == 401 or status == 407 or (request is not None and request.logs_in):
            self._login = self._login or asks_for_login(head) or (request is not None and request.logs_in)
            keep_client = keep_client and not (self._login and self._server is None)
        self._release_server(server)
        whole = message.complete
        self._active = self._replay = None
        idle_s = self._options.idle_timeout_s
        self.deadline = now + idle_s if idle_s else NEVER
        if not whole or not keep_client:
            self._close()
            return
        if self._parser.held is not None:
            self._parser.resume()
        self._advance()

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        if server is not self._server:
            return
        message = self._active
        is_connect = message is not None and message.head is not None and message.head.method == b"CONNECT"
        self._count(200 if is_connect else 101, "app")
        unsent = message.body if message is not None else []
        self._active = self._replay = None
        self._tunnelled = True
        self.deadline = NEVER
        early = [*unsent, self._parser.held or b"", *self._backlog]
        self._backlog.clear()
        Tunnel(self._channel, server.channel, self._tunnel_ended, self._activity_callback())
        for data in early:
            if data:
                server.channel.write(data)
        if rest:
            self._channel.write(rest)
        if self._client_ended:
            self._channel.peer.write_eof()
        if self._reading_paused and not self._server_full:
            self._channel.resume_reading()

    def _activity_callback(self) -> Callable[[], None] | None:
        """Return a callback for activity in the tunnel that begins."""
        return None

    def _tunnel_ended(self) -> None:
        self._server = None  # its channel has ended by itself
        self._finish()

    def server_lost(self, server: UpstreamConnection, error: Exception | None) -> None:
        if server is not self._server:
            return
        self._server = None
        self._server_full = False
        message = self._active
        if message is None or message.head is None:
            if self._login:
                self._close()
            else:
                self._settle()
        elif server.head is not None or (self._login and server.request_count > 1 and not server.response_began):
            self.cut(error)
        elif not self._retry(server, error, message):
            if isinstance(error, OutOfMemoryBudget):
                self._manager.burst_log.warning(f"{self._options.service!r}: {error}")
                self._reply(OVERLOADED, str(error), "overloaded")
            else:
                party, reason = self._remote_party()[0], why_unusable(error, began=server.response_began)
                self._reply(502, self._manager.unusable(reason), "app-down")
                self._manager.on_unusable(party, reason)
            self._advance()

    def server_full(self, server: UpstreamConnection, full: bool) -> None:
        if server is self._server:
            self._server_full = full
            if full:
                self._settle()
            else:
                self._advance()

    # Ends

    def _reply(self, status: int, error: str, origin: str, *, close: bool = False) -> None:
        """Answer the active request ourselves and end it."""
        message = self._active
        assert message is not None
        head = message.head
        self._connecting = False
        close = close or head is None or not head.keep_alive or not message.complete or self._manager.draining
        self._channel.write(
            local_reply(
                status,
                error,
                head_only=head is not None and head.method == b"HEAD",
                close=close,
                http10=head is not None and head.http10,
                limited=origin == LIMITED,
                retry_after_s=self._retry_after_s,
            )
        )
        self._retry_after_s = 0
        self._count(status, origin)
        self._active = self._replay = None
        self.deadline = self._after(self._options.idle_timeout_s)
        if close:
            self._close()
        elif self._parser.held is not None:
            self._parser.resume()

    def _count(self, status: int, origin: str, now: float | None = None) -> None:
        message = self._active
        head = message.head if message is not None else None
        seconds = (self._loop.time() if now is None else now) - self._started
        self._stats.request(head.method_name if head is not None else "", status, seconds, origin)
        if self._manager.on_request_ended is not None:
            request = (head.method, head.target, head.fields) if head is not None else (b"", b"", ())
            answer = (status, origin, self._response_bytes)
            self._manager.on_request_ended(self._remote_party(), "http/1.1", request, answer, seconds, self._trace)

    def _pass_end(self) -> None:
        server = self._server
        if server is not None and self._request_sent and server.end_requests() and server.head is not None:
            # A client that is gone and not just silent resets the connection, but only when the app says something.
            self._silent = True
            self.deadline = min(self.deadline, self._after(self._options.silence_s))
            self._manager.note_deadline(self.deadline)

    def _drop_server(self) -> None:
        server, self._server = self._server, None
        self._server_full = False
        if server is not None:
            server.close()
