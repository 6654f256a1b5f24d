# mypy: disable-error-code="explicit-override"
"""An upstream HTTP/1.1 connection, which sends requests to the app or to an instance, one at a time.

It validates the responses, with :mod:`proxy.http.h1.scanner` or else llhttp, and frames them in a way that the client
understands.
"""

from typing import Final, Protocol

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from proxy.channels.socket_channel import close_gracefully
from proxy.http.errors import BadResponse, DiscardedResponse, OutOfMemoryBudget
from proxy.http.h1.head import Http1Request, Http1Response, protocols, read_response_head, trailer_lines
from proxy.http.h1.head_rewriter import PARTIAL_HEAD_BYTES_MAX, HeadRewriter, InvalidHead, may_be_rewritten
from proxy.http.h1.parser import FIELD_BYTES
from proxy.http.h1.scanner import HeadScanner
from proxy.http.options import HttpOptions
from proxy.message.headers import Field
from proxy.mux.core import NO_PEER
from proxy.net.channel import Channel, Data
from proxy.net.memory_budget import MemoryBudget
from proxy.net.protocol import ChannelProtocol

SLICE_BYTES: Final = 64 * 1024
"""Bytes parsed at a time."""
_JOIN_BYTES: Final = 64 * 1024
_MALFORMED: Final = "the app's response is malformed"
_CHUNKED_HEAD: Final = b"HTTP/1.1 200 \r\ntransfer-encoding: chunked\r\n\r\n"
"""Fed to llhttp in place of a head that the scanner has parsed, so that llhttp can parse the chunked body."""


def _was_requested(switched: bytes, requested: bytes) -> bool:
    """Whether the protocols to which a server switched are among those that the request asked for."""
    return set(protocols(switched)) <= set(protocols(requested))


def _wrong_protocol_error(before: bytes, data: Data) -> str:
    """Return an error message if the app's first bytes are TLS or HTTP/2, which is a common misconfiguration."""
    first = (before + bytes(data[:4]))[:4]
    if first[:2] == b"\x15\x03":
        return "the app responds with TLS instead of HTTP: it expects HTTPS"
    if first[:2] == b"\0\0" and first[3:] in (b"\x04", b"\x07"):  # SETTINGS or GOAWAY
        return "the app responds with HTTP/2: declare its protocol as http2 or grpc"
    return ""


class ResponseHandler(Protocol):
    """Receives responses. Implemented by the downstream connection whose request is in flight.

    Each method gets the upstream connection, because it may be called after the handler released that connection.
    """

    def response_head(self, server: UpstreamConnection, head: Http1Response) -> bool:
        """Edit the final response's head before it is serialized. Return False to discard the response.

        Called while parsing, so it must not write to or close a connection.
        """

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        """Receive bytes for the client. ``server.head`` is set once they include the final response's head."""

    def response_complete(self, server: UpstreamConnection) -> None:
        """Handle the end of the response; ``server.reusable`` indicates whether another request may be sent."""

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        """Take over the connection after it has switched protocols; ``rest`` are the new protocol's first bytes."""

    def server_lost(self, server: UpstreamConnection, error: Exception | None) -> None:
        """Handle the loss of the connection. The response to a request in flight is incomplete."""

    def server_backpressure(self, server: UpstreamConnection, full: bool) -> None:
        """Handle the start or end of backpressure from the server."""


class UpstreamConnection(ChannelProtocol):
    """A connection to a server. Pass it as the channel's peer when dialing, then set :attr:`channel`.

    It repeats the first four phases for each request:

    - Idle: not ``busy``. Any data from the server is an error. `begin` may be called if it is ``reusable``.
    - Waiting: ``busy``, but not ``response_began``.
    - Reading heads: ``response_began``, but ``head`` is None. ``_informational`` is set while a 1xx is parsed.
    - Reading the body: ``head`` is set. ``_until_eof`` means that only the server's EOF ends the body, and
      ``_send_chunked`` that the client gets it in chunks.
    - ``_switched``: the handler has taken over the channel, and nothing more is parsed. This phase is final.
    - ``lost``: it was closed, or has failed. ``busy`` and ``response_began`` still show how far the request had come.
      This phase is final.

    ``reusable`` never becomes true again, and is false if ``lost`` or ``_requests_ended`` is set. ``keep_client`` and
    ``_translated`` belong to one request, so `begin` sets them anew.
    """

    request: Http1Request
    """The request in flight, or the last one."""

    def __init__(self, owner: ResponseHandler, options: HttpOptions, memory: MemoryBudget) -> None:
        self.channel: Channel = NO_PEER
        self.peer: Channel = NO_PEER
        self.head: Http1Response | None = None
        """The final response's head, once it was received."""
        self.busy = False
        """Whether a request is in flight."""
        self.response_began = False
        """Whether any part of its response was received."""
        self.lost = False
        self.request_count = 0
        """Requests sent, the one in flight included."""
        self.reusable = True
        self.keep_client = True
        """Whether the client's connection can stay open after this response. Fixed once the head has arrived."""
        self.informational: list[Http1Response] = []
        """For a translated response: the informational heads that the handler has not consumed yet."""
        self.trailers = b""
        """For a translated response: the lines of its trailers, each with its line end."""
        self._translated = False
        self._owner = owner
        self._options = options
        self._memory = memory
        self._accounted_bytes = 0
        """Bytes counted in the memory budget for an incomplete head or trailers."""
        self._fields: list[Field] = []
        self._reason = b""
        self._out: list[bytes] = []
        self._error: BadResponse | None = None
        self._incomplete_bytes = 0
        self._send_chunked = self._until_eof = self._switched = self._informational = False
        self._requests_ended = False
        self._tunnel: list[bytes] | None = None
        """After the server agreed to a CONNECT: the first bytes of the tunnel."""
        self._head_text: bytes | None = b""
        """The received part of an incomplete head; None if it is unknown or too long to keep."""
        self._rewriter: HeadRewriter | None = None
        """A head that llhttp rejected, and that may be rewritten once it is complete."""
        self._scanner = HeadScanner(options.response_head_bytes_max, options.response_header_count_max)
        self._scanned: Http1Response | None = None
        """The real head, while llhttp parses the placeholder :data:`_CHUNKED_HEAD`."""
        self._body_remaining = 0
        """Bytes left of a body that has a known length and follows a scanned head. llhttp sees none of it."""
        self._parser: HttpResponseParser | None = None
        """Created lazily, and cleared when the connection ends to break a reference cycle."""

    def attach(self, owner: ResponseHandler) -> None:
        """Deliver further events to another handler."""
        self._owner = owner

    def begin(self, request: Http1Request, *, keep_client: bool, translated: bool = False) -> None:
        """Expect the response to ``request``. With ``keep_client``, the client connection may stay open after it.

        Set ``translated`` if the handler does its own framing, as for an HTTP/2 client. It then receives only the
        body, and an empty piece tells it that a new head has been parsed.
        """
        self._translated = translated
        self.trailers = b""
        self.request = request
        self.head = None
        self.response_began = False
        self.busy = True
        self.keep_client = keep_client
        self.request_count += 1
        self._send_chunked = self._until_eof = False
        self._head_text = b""

    def remove_framing(self) -> list[bytes]:
        """Treat the response whose head is being handled as translated. Return the output that precedes it."""
        self._translated = True
        earlier_output, self._out = self._out, []
        return earlier_output

    def end_requests(self) -> bool:
        """Half-close the connection, still expecting the response in flight. Return False if already done."""
        if not self.busy or self._requests_ended:
            return False
        self._requests_ended = True
        self.reusable = False
        self.channel.write_eof()
        return True

    def close(self) -> None:
        """End the connection gracefully; a request in flight is aborted."""
        if self.lost:
            return
        self._mark_closed()
        if self.busy:
            self.channel.abort()
        else:
            close_gracefully(self.channel)

    def _mark_closed(self) -> None:
        self.lost = True
        self.reusable = False
        self._parser = None
        self._rewriter = None
        self._head_text = None
        self._fields = []
        self._account_buffered(0)

    def _account_buffered(self, size: int) -> bool:
        """Update the bytes charged to the memory budget; return False if that exceeds the budget."""
        before, self._accounted_bytes = self._accounted_bytes, size
        return before == size or self._memory.recount(before, size)

    def _memory_error(self, size: int) -> BadResponse | None:
        """Account for ``size`` more bytes of an incomplete head or trailers; return the error if over budget."""
        if self._out:
            self._incomplete_bytes = 0
            if self.busy and self.head is not None and self.head.chunked:
                self._incomplete_bytes = max(0, size - sum(map(len, self._out)))  # the rest may be trailers
        elif self.busy:
            self._incomplete_bytes += size
            if self._incomplete_bytes > self._options.response_head_bytes_max + SLICE_BYTES:
                return BadResponse("the app's response headers are too large")
        else:
            self._incomplete_bytes = 0
        count = len(self._fields)
        if self.busy and count > self._options.response_header_count_max:
            return BadResponse("the app's response has too many headers or trailers")
        buffered = self._incomplete_bytes
        if buffered:
            buffered += FIELD_BYTES * count + (len(self._head_text) if self._head_text is not None else 0)
        if not self._account_buffered(buffered):
            return OutOfMemoryBudget("the proxy is buffering too many incomplete responses")
        return None

    # Channel: called by the server's connection

    def write(self, data: Data) -> None:
        """Receive response bytes."""
        if self.lost:
            return
        if not self.busy:
            self._fail(BadResponse("the app sent unsolicited data"))
            return
        first, self.response_began = not self.response_began, True
        if self._body_remaining:
            self._forward_fixed_body(data if isinstance(data, bytes) else bytes(data), 0)
            return
        method = self.request.method
        if first and method != b"HEAD" and method != b"CONNECT":
            text = data if isinstance(data, bytes) else bytes(data)
            head = self._scanner.response(text)
            if head is not None:
                if not head.chunked:
                    self._start_fixed_body(head, text)
                    return
                self._scanned, data = head, _CHUNKED_HEAD + text[self._scanner.end :]
        if len(data) <= SLICE_BYTES:
            self._feed(data)
            return
        view = memoryview(data)
        for at in range(0, len(data), SLICE_BYTES):
            if not self._feed(view[at : at + SLICE_BYTES], view[at + SLICE_BYTES :]):
                return

    def _start_fixed_body(self, head: Http1Response, data: bytes) -> None:
        """Forward a scanned head whose body has a known length, and the part of that body that is in ``data``."""
        try:
            self._read_final_head(head)
        except Exception as error:  # noqa: BLE001 - a filter's bug must fail this response, not the whole session
            self._fail(error if isinstance(error, BadResponse) else BadResponse(f"a filter failed: {error!r}"))
            return
        self._body_remaining = head.length or 0
        self._forward_fixed_body(data, self._scanner.end)

    def _forward_fixed_body(self, data: bytes, at: int) -> None:
        """Forward the part of a fixed-length body that is in ``data``, starting at ``at``."""
        size = len(data)
        end = min(at + self._body_remaining, size)
        if end > at:
            self._out.append(data if end - at == size else data[at:end])
            self._body_remaining -= end - at
        if not self._body_remaining:
            self.busy = False
            if end < size and data[end:].strip(b"\r\n"):
                self.reusable = False  # the response is complete; what follows it is invalid
        self._flush()
        if not self.busy and not self.lost:
            self._owner.response_complete(self)

    def _feed(self, data: Data, remaining: Data = b"") -> bool:
        """Parse ``data``. Return whether ``remaining``, the input that follows it, should be parsed too."""
        if self.lost or self._switched:
            return False
        parser = self._parser
        if parser is None:
            parser = self._parser = response_parser(self)
        if self._rewriter is not None:
            return self._rewrite(self._rewriter, bytes(data), remaining)
        text = self._head_text if self.head is None else None
        problem: BadResponse | None = None
        try:
            parser.feed_data(data)
        except HttpParserUpgrade as upgrade:
            rest = bytes(data[upgrade.args[0] :]) + bytes(remaining)
            self._flush()
            self._switch(rest)
            return False
        except HttpParserError as error:
            if (
                self._error is None
                and text is not None
                and not self._out
                and may_be_rewritten(str(error), is_request=False)
            ):
                self._head_text = None
                return self._rewrite(HeadRewriter(is_request=False), text + bytes(data), remaining)
            problem = self._error or BadResponse(_wrong_protocol_error(text or b"", data) or f"{_MALFORMED}: {error}")
        if self._tunnel is not None:
            tunnel, self._tunnel = self._tunnel, None
            if problem is None:
                self._flush()
                self._switch(b"".join(tunnel) + bytes(remaining))
                return False
        if text is not None:
            fits = not self._out and self.head is None and len(text) + len(data) <= PARTIAL_HEAD_BYTES_MAX
            self._head_text = text + bytes(data) if fits else None
        if self.busy or self._accounted_bytes:
            problem = problem or self._memory_error(len(data))
        if self._out:
            self._flush()
        if not self.busy:
            if problem is not None or remaining:
                self.reusable = False  # the response was complete; what follows it is invalid
            if self.request.method == b"HEAD" and not self.lost:
                self._parser = None  # llhttp may still expect a body
                self._fields = []
            if not self.lost:
                self._owner.response_complete(self)
            return False
        if problem is not None:
            self._fail(problem)
            return False
        return True

    def _rewrite(self, rewriter: HeadRewriter, data: bytes, remaining: Data) -> bool:
        """Append ``data`` to a head that llhttp rejected, and parse it again once complete.

        The return value is the same as for :meth:`_feed`.
        """
        self._fields = []
        self._reason = b""
        try:
            rewritten = rewriter.add(data)
        except InvalidHead as error:
            self._fail(BadResponse(f"{_MALFORMED}: {error}"))
            return False
        if rewritten is None:
            self._rewriter = rewriter
            self._incomplete_bytes = 0
            problem = self._memory_error(rewriter.size)
            if problem is not None:
                self._fail(problem)
            return problem is None
        self._rewriter = None
        self._parser = None
        return self._feed(rewritten[0] + rewritten[1], remaining)

    def _switch(self, rest: bytes) -> None:
        """Hand over the connection after a protocol switch. ``rest`` is the first data of the new protocol."""
        self._switched = True
        self._parser = None
        self._account_buffered(0)
        self._owner.response_switched(self, rest)

    def _flush(self) -> None:
        if self._out:
            out, self._out = self._out, []
            self._owner.response_output(self, out)

    def write_eof(self) -> None:
        """Handle EOF from the server."""
        if self.lost:
            return
        if self.busy and self._until_eof and self.head is not None:
            self.busy = False
            self.reusable = False
            if self._send_chunked:
                self._owner.response_output(self, [b"0\r\n\r\n"])
            self._owner.response_complete(self)
        else:
            self._fail(None)

    def abort(self, error: Exception | None = None) -> None:
        """Handle the loss of the connection."""
        self._fail(error)

    def pause_reading(self) -> None:
        self._owner.server_backpressure(self, True)

    def resume_reading(self) -> None:
        self._owner.server_backpressure(self, False)

    def _fail(self, error: Exception | None) -> None:
        if self.lost:
            return
        self._mark_closed()
        if error is None and not self.busy:
            close_gracefully(self.channel)
        else:
            self.channel.abort(error)
        self._owner.server_lost(self, error)

    # httptools callbacks, which only collect data

    def on_message_begin(self) -> None:
        if not self.busy:
            raise BadResponse("the app sent an unsolicited response")

    def on_status(self, reason: bytes) -> None:
        self._reason += reason

    def on_header(self, name: bytes, value: bytes) -> None:
        self._fields.append((name, value))

    def on_headers_complete(self) -> None:
        fields, self._fields = self._fields, []
        reason, self._reason = self._reason, b""
        scanned, self._scanned = self._scanned, None
        try:
            if scanned is not None:
                self._read_final_head(scanned)
                return
            if len(fields) > self._options.response_header_count_max:
                raise BadResponse("the app's response has too many headers")
            parser = self._parser
            assert parser is not None
            self._read_head(parser, read_response_head(parser.get_status_code(), reason, fields))
        except BadResponse as error:
            self._error = error
            raise

    def _read_head(self, parser: HttpResponseParser, head: Http1Response) -> None:
        request, status = self.request, head.status
        version = parser.get_http_version()
        if version not in ("1.1", "1.0"):
            raise BadResponse("the app does not speak HTTP/1.1")
        if status < 200:
            if status < 100:
                raise BadResponse("the app's response has no three-digit status")
            if status == 101:
                if not request.upgrade or not _was_requested(head.upgrade, request.upgrade):
                    raise BadResponse("the app sent an unsolicited 101 response")
                if not parser.should_upgrade():
                    raise BadResponse("the app switched protocols without Connection: upgrade")
                self._owner.response_head(self, head)  # no route retries this status
                self._out.append(head.serialize(extra=b"connection: upgrade\r\nupgrade: " + head.upgrade + b"\r\n"))
                return
            self._informational = True
            if self._translated:
                self.informational.append(head)
                self._out.append(b"")
            elif not request.http10:
                self._out.append(head.serialize())
            return
        if request.method == b"CONNECT" and status < 300:
            if head.chunked or head.length:
                raise BadResponse("the app's 2xx response to CONNECT has a body")
            self._tunnel = []
            self._out.append(head.serialize())
            return
        head.keep_alive = parser.should_keep_alive()
        self._read_final_head(head)

    def _read_final_head(self, head: Http1Response) -> None:
        request, status = self.request, head.status
        if not self._owner.response_head(self, head):
            raise DiscardedResponse(f"it responded with {status}")
        self.head = head
        if not head.keep_alive:
            self.reusable = False
        if self._translated:
            self._until_eof = head.length is None and not head.chunked
            self._out.append(b"")
            self.busy = request.method != b"HEAD"
            return
        extra = b""
        if request.method == b"HEAD" or status in (204, 304):
            if head.chunked and status != 204 and not request.http10:
                extra = b"transfer-encoding: chunked\r\n"
        elif head.length is None:
            self._until_eof = not head.chunked
            if request.http10:
                self.keep_client = False
            else:
                self._send_chunked = True
                extra = b"transfer-encoding: chunked\r\n"
        if not self.keep_client:
            extra += b"connection: close\r\n"
        elif request.http10:
            extra += b"connection: keep-alive\r\n"
        self._out.append(head.serialize(extra=extra))
        if request.method == b"HEAD":
            self.busy = False

    def on_chunk_header(self) -> None:
        if not self.busy:
            raise BadResponse("the app sent a body in a response that must not have one")

    def on_body(self, body: bytes) -> None:
        if not self.busy:
            raise BadResponse("the app sent a body in a response that must not have one")
        if self._tunnel is not None:
            self._tunnel.append(body)
            return
        if self._send_chunked:
            self._out += (b"%x\r\n" % len(body), body, b"\r\n")
        else:
            self._out.append(body)

    def on_message_complete(self) -> None:
        if self._informational:
            self._informational = False
        elif self.busy and self.head is not None:
            self.busy = False
            if self._send_chunked:
                fields, self._fields = self._fields, []
                self._out.append(b"0\r\n" + trailer_lines(fields) + b"\r\n")
            elif self._translated and self._fields:
                self.trailers = trailer_lines(self._fields)
            self._fields = []


def response_parser(callbacks: object) -> HttpResponseParser:
    """Return a parser that accepts spaces after a chunk's size, as Envoy's does. Some servers pad that field.

    The size stays unambiguous, and the proxy writes its own framing. Requests get no such leniency.
    """
    parser = HttpResponseParser(callbacks)
    parser.set_dangerous_leniencies(lenient_spaces_after_chunk_size=True)
    return parser


def coalesce(pieces: list[bytes]) -> list[bytes]:
    """Join small pieces, leaving large ones uncopied."""
    if len(pieces) == 1:
        return pieces
    size = 0
    for piece in pieces:
        size += len(piece)
    if size > _JOIN_BYTES:
        return pieces
    return [pieces[0] + pieces[1] if len(pieces) == 2 else b"".join(pieces)]
