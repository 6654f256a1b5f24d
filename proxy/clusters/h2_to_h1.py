# mypy: disable-error-code="explicit-override"
"""Translates HTTP/2 requests for services that speak HTTP/1.1. Each request gets its own pooled connection.

The gateway itself responds to ``Expect: 100-continue``. Informational responses are forwarded, and so are the
trailers of chunked messages.

Sources: RFC 9113, section 8 (connection-specific fields 8.2.2, cookies 8.2.3, requests 8.3.1).
"""

from time import monotonic
from typing import Final

from h2.errors import ErrorCodes
from librt.strings import BytesWriter

from proxy.clusters.balancer import Instance
from proxy.clusters.h1_pool import Http1Pool
from proxy.clusters.h2_pool import Http2Source
from proxy.http.date import date_line
from proxy.http.errors import BadResponse
from proxy.http.h1.head import Http1Request, Http1Response, trailer_lines
from proxy.http.h1.upstream import UpstreamConnection
from proxy.http.h2.batch_flusher import BatchFlusher
from proxy.http.h2.core import INFORMATIONAL_MAX
from proxy.http.h2.endpoint import STREAM_WINDOW_BYTES
from proxy.http.h2.exchange import StreamExchange, Upstream
from proxy.http.h2.fields import FieldList, Pair, pairs
from proxy.http.h2.frames import FRAME_BYTES_MAX
from proxy.http.h2.response import status_field
from proxy.message.headers import Headers
from proxy.net.channel import Data
from proxy.net.memory_budget import MIN_WINDOW_BYTES

_UNLIMITED: Final = 1 << 30
_HEAD: Final = Http1Request(b"HEAD", b"", http10=False, keep_alive=True)
_NOT_HEAD: Final = Http1Request(b"GET", b"", http10=False, keep_alive=True)
"""A placeholder request: an upstream connection only needs to know whether the response can have a body."""

# Header kinds. _COOKIE and the kinds after it are not forwarded unchanged.
_PLAIN: Final = 0
_LENGTH: Final = 1
_COOKIE: Final = 2
_HOST: Final = 3
_HOP_BY_HOP: Final = 4
_KINDS: Final = {
    b"content-length": _LENGTH, b"cookie": _COOKIE, b"host": _HOST, b"te": _HOP_BY_HOP,
    b"connection": _HOP_BY_HOP, b"upgrade": _HOP_BY_HOP,
}  # fmt: skip


class TranslatedRequest(Upstream):
    """One request. It acts as the upstream of an HTTP/2 stream, and handles the HTTP/1.1 response."""

    def __init__(self, pool: Http1Pool, instance: Instance, flusher: BatchFlusher) -> None:
        self.server: UpstreamConnection | None = None
        """The connection, until it is lost or returned to the pool."""
        self._pool = pool
        self._instance = instance
        self._flusher = flusher
        self._exchange: StreamExchange | None = None
        self._chunked = False
        self._request_sent = False
        self._server_backpressure = False
        self._informational_count = 0
        self._head_forwarded = False
        self._last_piece = b""
        """The end of the body, which is passed on once the connection is back in the pool."""
        self._unacknowledged = 0
        """Response bytes that the client has not consumed yet."""
        self._paused = False

    def abandon(self) -> None:
        """Return the connection to the pool unused."""
        server, self.server = self.server, None
        if server is not None:
            self._pool.put_idle(self._instance, server)

    # Upstream: called by the client's connection

    def open(self, exchange: StreamExchange) -> bool:
        server = self.server
        if server is None or server.lost:
            return False
        exchange.server, self._exchange = self, exchange
        self._request_sent = exchange.no_body
        server.begin(_HEAD if exchange.method == b"HEAD" else _NOT_HEAD, keep_client=True, translated=True)
        server.channel.write(self._request_head(exchange))
        return True

    def _request_head(self, exchange: StreamExchange) -> bytes:
        """Return the head as HTTP/1.1, and note how the body is to be sent."""
        lines = BytesWriter()
        host = cookie = b""
        self._chunked = not exchange.no_body
        for name, value in exchange.headers.fields():
            kind = _KINDS.get(name, _PLAIN)
            if kind < _COOKIE:
                _write_line(lines, name, value)
                if kind == _LENGTH:
                    self._chunked = False
            elif kind == _COOKIE:
                cookie = cookie + b"; " + value if cookie else value
            elif kind == _HOST:
                host = value
        if cookie:
            _write_line(lines, b"cookie", cookie)
        if self._chunked:
            lines.write(b"\r\ntransfer-encoding: chunked")
        lines.write(b"\r\nvia: 2.0 lictor\r\n\r\n")
        return b"".join([exchange.method, b" ", exchange.target, b" HTTP/1.1\r\nhost: ", host, lines.getvalue()])

    def sendable_bytes(self, stream_id: int) -> int:
        return 0 if self._server_backpressure else _UNLIMITED

    def send_data(self, stream_id: int, data: bytes | bytearray, *, end: bool) -> None:
        if self._chunked:
            chunk = b"%x\r\n%b\r\n" % (len(data), bytes(data)) if data else b""
            self._send(chunk + b"0\r\n\r\n" if end else chunk, end=end)
        else:
            self._send(data, end=end)

    def try_send_data(self, stream_id: int, data: bytes, *, end: bool) -> bool:
        if self._server_backpressure:
            return False
        self.send_data(stream_id, data, end=end)
        return True

    def send_trailers(self, stream_id: int, trailers: FieldList) -> None:
        self._send(b"0\r\n" + trailer_lines(trailers.fields) + b"\r\n" if self._chunked else b"", end=True)

    def _send(self, data: bytes | bytearray, *, end: bool) -> None:
        if self.server is not None:
            if data:
                self.server.channel.write(data)
            self._request_sent = end

    def _window_bytes(self) -> int:
        """Return how much of the response may wait for the client."""
        return MIN_WINDOW_BYTES if self._pool.cluster.memory.is_scarce else STREAM_WINDOW_BYTES

    def acknowledge(self, stream_id: int, size: int) -> None:
        self._unacknowledged -= size
        if self._paused and self._unacknowledged <= self._window_bytes() // 2 and self.server is not None:
            self._paused = False
            self.server.channel.resume_reading()

    def release(self, exchange: StreamExchange, code: ErrorCodes | int | None = None) -> None:
        if exchange.server is self:
            exchange.server = None
        server, self.server, self._exchange = self.server, None, None
        if server is not None:
            server.close()  # the rest of the response is not wanted

    # ResponseHandler: called by the upstream connection

    def response_head(self, server: UpstreamConnection, head: Http1Response) -> bool:
        """Leave the head unchanged, because the client's connection runs the filters."""
        return True

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        """Forward any response heads that the connection has parsed, and these pieces of the body."""
        if server is not self.server:
            return
        if server.informational:
            self._forward_informational(server)
        body = b"".join(pieces)
        if server.busy:
            self._forward_response(server.head, body, b"", end=False)
        else:
            self._last_piece = body  # response_complete follows at once

    def response_complete(self, server: UpstreamConnection) -> None:
        """Handle the end of the response. The connection goes back to the pool first, ready for the next request."""
        if server is not self.server:
            return
        head, trailers = server.head, server.trailers
        if self._paused:
            self._paused = False
            server.channel.resume_reading()
        self.server = None
        if server.reusable and self._request_sent and not server.lost:
            self._pool.put_idle(self._instance, server)
        else:
            server.close()
        body, self._last_piece = self._last_piece, b""
        self._forward_response(head, body, trailers, end=True)

    def _forward_informational(self, server: UpstreamConnection) -> None:
        heads, server.informational = server.informational, []
        self._informational_count += len(heads)
        exchange = self._exchange
        if self._informational_count > INFORMATIONAL_MAX:  # no flow control limits them
            server.abort(BadResponse("the app sent too many informational responses"))
        elif exchange is not None:
            exchange.owner.now = monotonic()
            for head in heads:
                exchange.owner.response_began(exchange, head.status, _response_fields(head), end=False)
            self._flusher.add(exchange.owner, 0)

    def _forward_response(self, head: Http1Response | None, body: bytes, trailers: bytes, *, end: bool) -> None:
        """Pass the next part of the final response to the client's connection, which may release this request."""
        exchange = self._exchange
        if exchange is None or head is None:
            return
        owner, size = exchange.owner, len(body)
        owner.now = monotonic()
        ends_with_body = end and not trailers
        if not self._head_forwarded:
            self._head_forwarded = True
            owner.response_began(exchange, head.status, _response_fields(head), end=ends_with_body and not size)
        self._unacknowledged += size
        at = 0
        while self._exchange is not None:
            piece = body[at : at + FRAME_BYTES_MAX] if size > FRAME_BYTES_MAX else body
            at += FRAME_BYTES_MAX
            owner.response_data(exchange, piece, len(piece), end=ends_with_body and at >= size)
            if at >= size:
                break
        if trailers and self._exchange is not None:
            owner.response_trailers(exchange, FieldList(Headers(None, b"\r\n" + trailers[:-2]).fields()))
        if self._unacknowledged > self._window_bytes() and not self._paused and self.server is not None:
            self._paused = True
            self.server.channel.pause_reading()
        self._flusher.add(owner, size)

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        """Never called: no request asks for another protocol."""

    def server_lost(self, server: UpstreamConnection, error: Exception | None) -> None:
        """Handle the loss of the connection."""
        exchange = self._exchange
        if server is not self.server or exchange is None:
            return
        self.server = self._exchange = exchange.server = None
        exchange.stale_connection = server.request_count > 1 and not server.response_began
        exchange.owner.server_ended(exchange, error)
        exchange.owner.flush()

    def server_backpressure(self, server: UpstreamConnection, full: bool) -> None:
        """Record whether the server accepts more of the request."""
        exchange = self._exchange
        self._server_backpressure = full
        if not full and exchange is not None and server is self.server:
            exchange.owner.now = monotonic()
            exchange.owner.server_writable(exchange)
            exchange.owner.flush()


def _write_line(out: BytesWriter, name: bytes, value: bytes) -> None:
    out.write(b"\r\n")
    out.write(name)
    out.write(b": ")
    out.write(value)


def _response_fields(head: Http1Response) -> FieldList:
    """Return a response's head as a field list. A final response gets a date if it has none."""
    fields: list[Pair] = [status_field(head.status)]
    for field in pairs(head.headers.fields()):
        if _KINDS.get(field[0], _PLAIN) < _COOKIE:
            fields.append(field)
    if not head.has_date and head.status >= 200:
        fields.append((b"date", date_line()[len(b"date: ") : -2]))
    return FieldList(fields)


class Http2OverHttp1(Http2Source):
    """Provides upstreams that each carry one HTTP/2 request over a pooled HTTP/1.1 connection."""

    def __init__(self, pool: Http1Pool) -> None:
        super().__init__(multiplexes=False)
        self._pool = pool
        self._flusher = BatchFlusher(pool.cluster.poller)

    def ready(self, instance: Instance) -> Upstream | None:
        request = TranslatedRequest(self._pool, instance, self._flusher)
        request.server = self._pool.ready(instance, request)
        return request if request.server is not None else None

    async def connect(self, instance: Instance) -> Upstream:
        request = TranslatedRequest(self._pool, instance, self._flusher)
        request.server = await self._pool.connect(instance, request)
        return request

    def release_unused(self, server: Upstream) -> None:
        if isinstance(server, TranslatedRequest):
            server.abandon()
