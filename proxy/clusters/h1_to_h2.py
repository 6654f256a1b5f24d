# mypy: disable-error-code="explicit-override"
"""Translates HTTP/1.1 requests for services that speak HTTP/2: each becomes a stream on a connection to an instance.

To the client's connection (:mod:`proxy.router.h1`), the stream looks like an HTTP/1.1 connection that serves one
request. gRPC is not translated: its calls need trailers, which HTTP/1.1 clients do not read.

``Expect`` is forwarded, and so are informational responses, except to HTTP/1.0 clients. ``Upgrade`` is removed, so
the service responds as to an ordinary request. A response with ``Content-Length`` keeps its trailers only if it
declares them in ``Trailer``.
"""

from time import monotonic
from typing import Final

from h2.errors import ErrorCodes
from httptools import HttpParserError, HttpRequestParser

from proxy.clusters.balancer import Instance
from proxy.clusters.cluster import Cluster
from proxy.clusters.h1_pool import Http1Source
from proxy.clusters.h2_pool import Http2Pool
from proxy.errors import StreamClosed, StreamRefused, Truncated
from proxy.http.client import NO_CLIENT
from proxy.http.h1.head import reason_phrase, trailer_lines
from proxy.http.h1.upstream import ResponseHandler, UpstreamConnection
from proxy.http.h2.endpoint import STREAM_WINDOW_BYTES
from proxy.http.h2.exchange import ExchangeOwner, Part, StreamExchange, add_data, pump
from proxy.http.h2.fields import FieldList
from proxy.http.h2.upstream import Http2UpstreamConnection
from proxy.message.headers import Field, Headers
from proxy.mux import frames
from proxy.net.channel import NO_PEER, Channel, Data

_NOT_FORWARDED: Final = frozenset((b"host", b"connection", b"transfer-encoding", b"keep-alive", b"upgrade", b"te"))


class TranslatedRequest(ExchangeOwner):
    """One request. It receives the HTTP/1.1 bytes in place of a socket, and sends them as an HTTP/2 stream."""

    def __init__(self, server: UpstreamConnection, connection: Http2UpstreamConnection, pool: Http2Pool) -> None:
        self.now = monotonic()
        self._pool = pool
        self.peer: Channel = NO_PEER
        self._server: UpstreamConnection | None = server
        self._connection = connection
        self._exchange = StreamExchange(self, NO_CLIENT, 1)
        self._parser: HttpRequestParser | None = HttpRequestParser(self)
        self._method = self._target = self._host = b""
        self._fields: list[Field] = []
        """The request's headers, and later its trailers."""
        self._is_head = self._has_body = self._chunked = self._full = self._paused = False
        self._unacknowledged = 0
        """Bytes of the response that the client has not read, and that are not acknowledged to the instance."""

    # Channel: called by the upstream connection

    def write(self, data: Data) -> None:
        """Parse the request's bytes, which were serialized for an HTTP/1.1 server."""
        parser = self._parser
        if parser is None:
            return
        if not self._method:
            # The first write has the whole head. llhttp may reject its method or target, so parse a placeholder.
            line, _, rest = bytes(data).partition(b"\r\n")
            self._method, self._target = line.split(b" ")[:2]
            data = b"POST / HTTP/1.1\r\n" + rest
        try:
            parser.feed_data(data)
        except HttpParserError as error:
            self._fail(StreamClosed(f"the request cannot be translated: {error}"))
            return
        self._pump()

    def write_eof(self) -> None:
        """Do nothing: the stream ends with its request."""

    def abort(self, error: Exception | None = None) -> None:
        """Cancel the request."""
        self._end(ErrorCodes.CANCEL)

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        self._paused = False
        unacknowledged, self._unacknowledged = self._unacknowledged, 0
        self._connection.acknowledge(self._exchange.server_stream_id, unacknowledged)
        self._connection.flush()

    # Callbacks of httptools

    def on_header(self, name: bytes, value: bytes) -> None:
        lower = name.lower()
        if lower == b"host":
            self._host = value
        elif lower == b"transfer-encoding" or (lower == b"content-length" and value != b"0"):
            self._has_body = True
        if lower not in _NOT_FORWARDED:
            self._fields.append((lower, value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        head: list[Field] = [
            (b":method", self._method), (b":scheme", b"http"), (b":authority", self._host),
            (b":path", self._target),
        ]  # fmt: skip
        self._is_head = self._method == b"HEAD"
        self._exchange.no_body = not self._has_body
        self._exchange.sent_fields = FieldList([*head, *self._fields, (b"te", b"trailers")])
        self._fields = []
        if not self._connection.open(self._exchange):
            self._fail(StreamRefused(frames.DRAINING, "the instance accepts no more requests"))

    def on_body(self, body: bytes) -> None:
        add_data(self._exchange.to_server, body, 0, end=False)

    def on_message_complete(self) -> None:
        if self._fields:
            self._exchange.to_server.append(Part(b"", 0, end=True, trailers=FieldList(self._fields)))
        elif self._has_body:
            add_data(self._exchange.to_server, b"", 0, end=True)

    def _pump(self) -> None:
        """Forward as much of the request as flow control allows."""
        exchange, server = self._exchange, self._server
        if exchange.server is not None and exchange.to_server:
            pump(exchange, exchange.to_server, None, 0, self._connection, exchange.server_stream_id)
        self._connection.flush()
        is_full = sum([len(part.data) for part in exchange.to_server]) > STREAM_WINDOW_BYTES
        if is_full is not self._full and server is not None and not server.lost:
            self._full = is_full
            if is_full:
                server.pause_reading()
            else:
                server.resume_reading()

    # ExchangeOwner: called by the connection

    def response_began(self, exchange: StreamExchange, status: int, message: FieldList, *, end: bool) -> None:
        fields = message.fields[1:]
        if status >= 200 and status not in (204, 304) and not self._is_head:
            has_length = message.value(b"content-length") != b""
            self._chunked = not end and (not has_length or message.value(b"trailer") != b"")  # trailers need chunks
            if self._chunked:
                fields = [field for field in fields if field[0] != b"content-length"]
                fields.append((b"transfer-encoding", b"chunked"))
            elif not has_length:
                fields.append((b"content-length", b"0"))
        self._respond(b"HTTP/1.1 %d %b%b\r\n\r\n" % (status, reason_phrase(status), Headers(fields).block()), end=end)

    def response_data(self, exchange: StreamExchange, data: bytes, flow_bytes: int, *, end: bool) -> None:
        if self._paused:
            self._unacknowledged += flow_bytes
        else:
            self._connection.acknowledge(exchange.server_stream_id, flow_bytes)
            self._connection.grow_stream_window(exchange.server_stream_id)
        if self._chunked:
            data = b"%x\r\n%b\r\n" % (len(data), data) if data else b""
            if end:
                data += b"0\r\n\r\n"
        self._respond(data, end=end)

    def response_trailers(self, exchange: StreamExchange, trailers: FieldList) -> None:
        self._respond(b"0\r\n" + trailer_lines(trailers.fields) + b"\r\n" if self._chunked else b"", end=True)

    def server_writable(self, exchange: StreamExchange) -> None:
        self._pump()

    def server_reset(self, exchange: StreamExchange, code: ErrorCodes | int) -> None:
        self._fail(Truncated(f"the instance ended the request with the code {int(code)}"))

    def not_processed(self, exchange: StreamExchange, *, going_away: bool) -> None:
        self._fail(StreamRefused(frames.DRAINING, "the instance accepts no more requests"))

    def server_ended(self, exchange: StreamExchange, error: Exception | None) -> None:
        self._fail(error)

    def flush(self) -> None:
        """Do nothing: everything is forwarded immediately."""

    def _respond(self, data: bytes, *, end: bool) -> None:
        server = self._server
        if end:
            self._end(ErrorCodes.NO_ERROR)
        if server is not None and data:
            server.write(data)

    def _fail(self, error: Exception | None) -> None:
        server = self._server
        self._end(ErrorCodes.CANCEL)
        if server is not None:
            server.abort(error)

    def _end(self, code: ErrorCodes) -> None:
        """Release everything, and break the reference cycles."""
        self._server = self._parser = None
        exchange = self._exchange
        if not exchange.finished:
            exchange.finished = True
            if exchange.server is not None:
                self._connection.release(exchange, code)
            unacknowledged, self._unacknowledged = self._unacknowledged, 0
            self._connection.acknowledge(0, unacknowledged)
            self._connection.flush()
            self._pool.stream_ended()


class Http1OverHttp2(Http1Source):
    """Provides HTTP/1.1 connections, each backed by one stream of an HTTP/2 connection."""

    def __init__(self, cluster: Cluster, pool: Http2Pool) -> None:
        self._cluster = cluster
        self._pool = pool

    def ready(self, instance: Instance, handler: ResponseHandler) -> UpstreamConnection | None:
        connection = self._pool.ready(instance)
        return None if connection is None else self._connection_on(connection, handler)

    async def connect(self, instance: Instance, handler: ResponseHandler) -> UpstreamConnection:
        return self._connection_on(await self._pool.connect(instance), handler)

    def put_idle(self, instance: Instance, server: UpstreamConnection) -> None:
        server.close()

    def _connection_on(self, connection: Http2UpstreamConnection, handler: ResponseHandler) -> UpstreamConnection:
        server = UpstreamConnection(handler, self._cluster.options.http, self._cluster.memory)
        server.channel = TranslatedRequest(server, connection, self._pool)
        return server
