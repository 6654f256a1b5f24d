"""Requests of HTTP/2 for apps that speak HTTP/1.1: each goes to an instance on a stream of its own, translated.

To the client's connection (:mod:`proxy.http.h2.downstream`) a translated request looks like one on a server
connection of HTTP/2 that takes a single stream.

Sources: RFC 9113, section 8 (fields 8.2.2, cookies 8.2.3, requests 8.3.1).
"""

from __future__ import annotations

from time import monotonic
from typing import Any, Final

from h2.errors import ErrorCodes

from proxy.clusters.balancer import Instance
from proxy.clusters.h1_pool import Http1Pool
from proxy.clusters.h2_pool import Http2Source
from proxy.http.date import date_line
from proxy.http.h1.head import Http1Request, Http1Response, trailer_lines
from proxy.http.h1.upstream import UpstreamConnection
from proxy.http.h2.endpoint import STREAM_WINDOW_BYTES, Http2Endpoint
from proxy.http.h2.events import ResponseReceived
from proxy.http.h2.fields import FieldList
from proxy.http.h2.upstream import Http2UpstreamConnection, StreamExchange
from proxy.net.channel import Data

_PIECE_BYTES: Final = 16 * 1024
_ROOM: Final = 1 << 30
_STREAM_ID: Final = 1
_VIA: Final = b"via: 2.0 lictor"
_NOT_SENT: Final = frozenset((b"te", b"expect", b"host", b"cookie", b"connection", b"upgrade"))
_CONTINUE: Final = FieldList([(b":status", b"100")])


class _Written:
    """The head of a request as it is written for HTTP/1.1."""

    def __init__(self, fields: FieldList, *, end: bool) -> None:
        """``end``: the request has no body."""
        method = target = authority = b""
        cookies: list[bytes] = []
        lines: list[bytes] = []
        expects = sized = False
        received: list[Any] = fields.fields  # typed as tuples, the compiled loop would copy each of them
        for field in received:
            name: bytes = field[0]
            value: bytes = field[1]
            if name == b":path":
                target = value
            elif name == b":method":
                method = value
            elif name == b":authority":
                authority = value
            elif name == b"cookie":
                cookies.append(value)
            elif name == b"expect":
                expects = True
            elif name not in _NOT_SENT and name[:1] != b":":
                sized = sized or name == b"content-length"
                lines.append(name + b": " + value)
        if cookies:
            lines.append(b"cookie: " + b"; ".join(cookies))
        self.expects = expects
        self.chunked = not end and not sized
        if self.chunked:
            lines.append(b"transfer-encoding: chunked")
        # As one of HTTP/1.0, whose response comes without chunks and informational ones before it.
        self.head = Http1Request(method, target, http10=True, keep_alive=True)
        first = method + b" " + target + b" HTTP/1.1"
        self.wire = b"\r\n".join((first, b"host: " + authority, *lines, _VIA, b"\r\n"))


class _Endpoint(Http2Endpoint):
    """What a client's connection sees of the other end. It has no core: the base's ``__init__`` isn't called."""

    def __init__(self, request: TranslatedRequest) -> None:
        self._request: TranslatedRequest | None = request
        self.full = self.closed = False

    def release(self) -> None:
        """Take and give nothing more."""
        self._request = None
        self.closed = True

    def room(self, stream_id: int) -> int:
        return -1 if self.closed else _ROOM

    def send_data(self, stream_id: int, data: bytes | bytearray, *, end: bool) -> bool:
        if self._request is not None:
            self._request.send_body(data, b"", end=end)
        return not self.closed

    def send_whole(self, stream_id: int, data: bytes, *, end: bool) -> bool:
        if self.full or self.closed:
            return False
        self.send_data(stream_id, data, end=end)
        return True

    def send_fields(self, stream_id: int, message: FieldList, *, end: bool) -> bool:
        if self._request is not None:
            self._request.send_body(b"", trailer_lines(message.fields), end=end)
        return not self.closed

    def acknowledge(self, stream_id: int, size: int) -> None:
        if self._request is not None:
            self._request.taken(size)

    def flush(self) -> None:
        pass


class TranslatedRequest(Http2UpstreamConnection):
    """One request, and the connection of HTTP/1.1 that it is sent on. The base's ``__init__`` isn't called."""

    def __init__(self, pool: Http1Pool, instance: Instance) -> None:
        self.endpoint = _Endpoint(self)
        self._pool = pool
        self._instance = instance
        self._exchange: StreamExchange | None = None
        self._server: UpstreamConnection | None = None
        self._chunked = False
        self._request_sent = False
        self._began = False
        """Whether the response's head was passed on."""
        self._last: list[bytes] = []
        """The end of a response, until the connection is released."""
        self._untaken = 0
        """Bytes of the response that the client has not taken."""
        self._paused = False

    def use(self, server: UpstreamConnection) -> None:
        """Use this connection."""
        self._server = server

    def abandon(self) -> None:
        """Return the connection to the pool unused."""
        server, self._server = self._server, None
        self._forget()
        if server is not None:
            self._pool.keep(self._instance, server)

    # Http2UpstreamConnection: called by the client's connection

    def open(self, exchange: StreamExchange, fields: FieldList, *, end: bool) -> bool:
        """Send the request's head."""
        server = self._server
        if server is None or server.lost:
            self._forget()
            return False
        exchange.server, exchange.server_stream_id = self, _STREAM_ID
        self._exchange = exchange
        written = fields.request if end else None
        if not isinstance(written, _Written):
            written = _Written(fields, end=end)
            if end:
                fields.request = written
        self._chunked, self._request_sent = written.chunked, end
        server.begin(written.head, keep_client=True)
        server.channel.write(written.wire)
        if written.expects and not end:
            exchange.owner.response_began(exchange, ResponseReceived(_STREAM_ID, _CONTINUE, 100, end=False))
        return True

    def send_body(self, data: bytes | bytearray, trailers: bytes, *, end: bool) -> None:
        """Send a part of the request's body."""
        server = self._server
        if server is None:
            return
        if not self._chunked:
            if data:
                server.channel.write(data)
        else:
            pieces: list[bytes | bytearray] = [b"%x\r\n" % len(data), data, b"\r\n"] if data else []
            if end:
                pieces.append(b"0\r\n" + trailers + b"\r\n")
            server.channel.write(b"".join(pieces))
        self._request_sent = self._request_sent or end

    def taken(self, size: int) -> None:
        """Note that the client took a part of the response."""
        self._untaken -= size
        if self._paused and self._untaken <= STREAM_WINDOW_BYTES // 2 and self._server is not None:
            self._paused = False
            self._server.channel.resume_reading()

    def release(self, exchange: StreamExchange, code: ErrorCodes | int | None = None) -> None:
        """End the request; what is left of the response is not wanted."""
        if exchange.server is self:
            exchange.server = None
        self._exchange = None
        self.endpoint.closed = True
        server, self._server = self._server, None
        if server is not None:
            server.close()
        self._forget()

    def flush(self) -> None:
        """Do nothing: all is sent at once."""

    def _forget(self) -> None:
        endpoint = self.endpoint
        if isinstance(endpoint, _Endpoint):
            endpoint.release()  # the two refer to each other

    # ResponseHandler: called by the upstream connection

    def response_head(self, server: UpstreamConnection, head: Http1Response) -> bool:
        """Leave the head as it is: the client's connection runs the filters."""
        return True

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        """Take a part of the response."""
        if server is self._server:
            if server.busy:
                self._pass(server, pieces, end=False)
            else:
                self._last = pieces  # response_complete follows at once

    def response_complete(self, server: UpstreamConnection) -> None:
        """Take the end of the response, and give the connection back."""
        if server is not self._server:
            return
        reusable = server.reusable and self._request_sent and not server.lost
        last, self._last = self._last, []
        if self._paused:
            self._paused = False
            server.channel.resume_reading()
        self._server = None
        if reusable:
            self._pool.keep(self._instance, server)
        else:
            server.close()
        self._pass(server, last, end=True)

    def _pass(self, server: UpstreamConnection, pieces: list[bytes], *, end: bool) -> None:
        exchange, head = self._exchange, server.head
        if exchange is None or head is None:
            return
        owner = exchange.owner
        owner.now = monotonic()
        body = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        if not self._began:
            self._began = True
            body = body[body.find(b"\r\n\r\n") + 4 :]
            ends = end and not body
            owner.response_began(exchange, ResponseReceived(_STREAM_ID, _answer(head), head.status, end=ends))
            if ends or exchange.over or self._exchange is None:
                owner.flush()
                return
        size = len(body)
        self._untaken += size
        if size <= _PIECE_BYTES:
            owner.response_data(exchange, body, size, end=end)
        else:
            for at in range(0, size, _PIECE_BYTES):
                if exchange.over or self._exchange is None:
                    break
                piece = body[at : at + _PIECE_BYTES]
                owner.response_data(exchange, piece, len(piece), end=end and at + _PIECE_BYTES >= size)
        if self._untaken > STREAM_WINDOW_BYTES and not self._paused and self._server is not None:
            self._paused = True
            self._server.channel.pause_reading()
        owner.flush()

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        """Never called: no request asks for another protocol."""

    def server_lost(self, server: UpstreamConnection, error: Exception | None) -> None:
        """Take the loss of the connection."""
        exchange = self._exchange
        if server is not self._server or exchange is None:
            return
        self._server = self._exchange = None
        self._forget()
        exchange.stale_connection = server.request_count > 1 and not server.response_began
        exchange.server = None
        exchange.owner.now = monotonic()
        exchange.owner.server_ended(exchange, error)
        exchange.owner.flush()

    def server_full(self, server: UpstreamConnection, full: bool) -> None:
        """Note whether the app's side takes more of the request."""
        exchange = self._exchange
        self.endpoint.full = full
        if not full and exchange is not None and server is self._server:
            exchange.owner.now = monotonic()
            exchange.owner.server_writable(exchange)
            exchange.owner.flush()


def _answer(head: Http1Response) -> FieldList:
    """Return the fields of a response for HTTP/2."""
    fields = [(b":status", b"%d" % head.status)]
    fields += [field for field in head.headers.fields() if field[0] not in _NOT_SENT]
    if not head.dated:
        fields.append((b"date", date_line()[6:-2]))
    return FieldList(fields)


class Http2OverHttp1(Http2Source):
    """Provides HTTP/2 connections that each carry one request over a pooled HTTP/1.1 connection."""

    def __init__(self, pool: Http1Pool) -> None:
        super().__init__(multiplexes=False)
        self._pool = pool

    def ready(self, instance: Instance) -> Http2UpstreamConnection | None:
        request = TranslatedRequest(self._pool, instance)
        server = self._pool.ready(instance, request)
        if server is None:
            request.abandon()
            return None
        request.use(server)
        return request

    async def connect(self, instance: Instance) -> Http2UpstreamConnection:
        request = TranslatedRequest(self._pool, instance)
        request.use(await self._pool.connect(instance, request))
        return request

    def unused(self, server: Http2UpstreamConnection) -> None:
        if isinstance(server, TranslatedRequest):
            server.abandon()
