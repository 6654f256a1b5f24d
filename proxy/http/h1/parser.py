"""Parser of HTTP/1.1 requests: httptools (llhttp, strict), with :mod:`proxy.http.h1.scanner` as a fast path.

Parsing only appends to :attr:`RequestParser.messages`; the caller acts after :meth:`RequestParser.feed` has returned.
A request that is malformed in the bytes received so far is therefore rejected before any of it is forwarded.
"""

from collections import deque
from typing import Final

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from proxy.http.errors import BadRequest
from proxy.http.h1.head import Http1Request, read_request_head, without_upgrade
from proxy.http.h1.head_rewriter import (
    PARTIAL_HEAD_BYTES_MAX,
    HeadRewriter,
    InvalidHead,
    end_of_requests,
    may_be_rewritten,
)
from proxy.http.h1.scanner import HeadScanner
from proxy.http.options import HEAD_BYTES_MAX, HttpOptions
from proxy.message.headers import Field
from proxy.message.local_reply import BAD_REQUEST, HEADER_LIMIT, OUT_OF_MEMORY, UNEXPECTED_TLS
from proxy.net.channel import Data
from proxy.net.memory_budget import MemoryBudget

SLICE_BYTES: Final = 16 * 1024
"""Bytes parsed at a time; limits what pipelined requests and an incomplete head can hold."""
FIELD_BYTES: Final = 128
"""Memory overhead of a header, in addition to its bytes."""
_TLS_HANDSHAKE: Final = b"\x16\x03"
"""The first bytes of a TLS handshake record (RFC 8446, 5.1)."""
_SPLITS_MAX: Final = 64
"""How many possible ends of a chunked body are tried in one read."""
_CHUNKED_HEAD: Final = b"PUT / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n"
"""Fed to llhttp in place of a head that the fast path has parsed, so that llhttp can parse the chunked body."""


class Message:
    """A request as parsed so far, or the reason for rejecting it."""

    def __init__(self, head: Http1Request | None, rejection: BadRequest | None = None) -> None:
        self.head = head
        self.rejection = rejection
        """If set, this error is sent as the reply and the connection is closed.

        If the message also has a head, the error is in its body.
        """
        self.body: list[bytes] = []
        """Parsed pieces of the body that the caller has not consumed yet."""
        self.trailers: list[Field] = []
        self.complete = False
        self.sent = False
        """Whether the caller has consumed all of the body."""


def _possible_body_end(data: bytes) -> int:
    """Return the first offset in ``data`` at which a chunked body may end, which is after an empty line."""
    for rest in (b"\n", b"\r\n"):  # the empty line may have begun in the previous read
        if data.startswith(rest):
            return len(rest)
    at = data.find(b"\r\n\r\n")
    return at + 4 if at >= 0 else len(data)


class RequestParser:
    """The parser of one connection's requests."""

    def __init__(self, options: HttpOptions, memory: MemoryBudget) -> None:
        self._options = options
        self._memory = memory
        self._accounted_bytes = 0
        """Bytes counted in the memory budget for an incomplete head, trailers or chunk extensions."""
        self.messages: deque[Message] = deque()
        """Parsed requests that the caller has not consumed yet, in order; the last may be incomplete."""
        self.head_started = False
        """Whether a part of a head was received."""
        self.stopped = False
        """Whether parsing has ended, after a rejection or the connection's last request."""
        self.after_upgrade: Data | None = None
        """The bytes after an upgrade request. They are relayed if the server switches protocols, and otherwise parsed
        (:meth:`resume`)."""
        self._rewriter: HeadRewriter | None = None
        """A head that llhttp rejected, and that may be rewritten once it is complete."""
        self._rewritten = False
        """Whether the head being parsed was rewritten."""
        self._method = b""
        """The request's real method, if it was replaced in the rewritten head."""
        self._target = b""
        """The request's real target, if it was replaced in the rewritten head."""
        self._scanner = HeadScanner(options.head_bytes_max, options.header_count_max)
        self._scanned: Http1Request | None = None
        """The real head, while llhttp parses the placeholder :data:`_CHUNKED_HEAD`."""
        self._bypasses_llhttp = False
        """Whether the body has a known length and follows a scanned head, so that llhttp sees none of it."""
        self._restart()

    def _restart(self) -> None:
        self._parser: HttpRequestParser | None = None
        """Created when it is first needed."""
        self._fields: list[Field] = []
        self._head_text: bytes | None = b""
        """The bytes received for an incomplete head; None if they are unknown or too long to keep.

        They may begin with complete requests from the same read; :attr:`_complete_before` is the number of those.
        """
        self._complete_before = 0
        self._url = b""
        self._message: Message | None = None
        self._body_remaining = 0
        """Remaining bytes of the body, unless it is chunked."""
        self._upgrade_body_remaining = 0
        """Remaining bytes of an upgrade request's body."""
        self._fed_bytes = 0
        self._error: BadRequest | None = None
        self._incomplete_bytes = 0
        """Bytes that have produced nothing yet: an incomplete head, trailers or chunk extensions."""

    def release(self) -> None:
        """End parsing, and drop llhttp's parser to break a reference cycle."""
        self.stopped = True
        self.after_upgrade = self._parser = None
        self._rewriter = None
        self._head_text = None
        self._url = b""
        self._fields = []
        self._account_buffered(0)

    def _account_buffered(self, size: int) -> bool:
        """Update the bytes charged to the memory budget; return False if that exceeds the budget."""
        before, self._accounted_bytes = self._accounted_bytes, size
        return before == size or self._memory.recount(before, size)

    def feed(self, data: Data) -> None:
        """Parse ``data``, preferably at most :data:`SLICE_BYTES` at a time."""
        text = data if isinstance(data, bytes) else bytes(data)
        at, size = 0, len(text)
        while at < size and not self.stopped:
            message = self._message
            if message is None:
                between_requests = not self.head_started and self.after_upgrade is None and self._rewriter is None
                head = self._scanner.request(text, at) if between_requests else None
                if head is None:
                    break
                at = self._scanner.end
                if head.chunked:
                    self._scanned = head
                    self._parse(_CHUNKED_HEAD + text[at:])
                    return
                message = self._start(head)
                self._bypasses_llhttp = True
            elif not self._bypasses_llhttp:
                break
            at = self._read_fixed_body(message, text, at)
        if at < size:
            self._parse(text[at:] if at else text)

    def _start(self, head: Http1Request) -> Message:
        self._body_remaining = head.length or 0
        self._message = message = Message(head)
        self.messages.append(message)
        return message

    def _read_fixed_body(self, message: Message, data: bytes, at: int) -> int:
        """Consume the bytes of a fixed-length body in ``data``, starting at ``at``; return the offset after them."""
        size = min(self._body_remaining, len(data) - at)
        if size:
            message.body.append(data if size == len(data) else data[at : at + size])
            self._body_remaining -= size
        if not self._body_remaining:
            self._bypasses_llhttp = False
            self.on_message_complete()
        return at + size

    def _parse(self, data: Data) -> None:
        """Parse ``data`` with llhttp."""
        if self._message is not None:
            data = self._feed_body(self._message, data)
        if self.stopped:
            return
        if self.after_upgrade is not None:
            self.after_upgrade = bytes(self.after_upgrade) + bytes(data)
            return
        if self._rewriter is not None:
            self._rewrite(self._rewriter, bytes(data))
            return
        if self._upgrade_body_remaining:
            self._feed_body_before_switch(bytes(data))
            return
        in_head = self._message is None
        before = len(self.messages)
        self._fed_bytes = len(data)
        parser = self._parser
        if parser is None:
            parser = self._parser = HttpRequestParser(self)
        try:
            parser.feed_data(data)
        except HttpParserUpgrade as upgrade:
            self._upgrade(parser, data[upgrade.args[0] :])
        except HttpParserError as error:
            text = self._head_text if in_head and self._message is None and not self._rewritten else None
            if text == b"" and bytes(data[:2]) == _TLS_HANDSHAKE:
                self._reject(
                    BadRequest(400, "this port expects plain HTTP, but received a TLS handshake", UNEXPECTED_TLS)
                )
            elif self._error is None and text is not None and may_be_rewritten(str(error), is_request=True):
                completed = self._complete_before + len(self.messages) - before
                text += bytes(data)
                self._head_text = b""
                self._complete_before = 0
                self._rewrite(HeadRewriter(is_request=True), text[end_of_requests(text, completed) :])
            else:
                self._reject(self._error or BadRequest(400, f"malformed request: {error}"))
        else:
            message = self._message
            if message.body if message is not None else not self.head_started:
                self._incomplete_bytes = 0
                self._head_text = b""
                self._complete_before = 0
                if message is not None and message.head is not None and message.head.chunked:
                    # The rest may be trailers.
                    self._incomplete_bytes = max(0, self._fed_bytes - sum(map(len, message.body)))
                if self._accounted_bytes or self._incomplete_bytes:
                    self._check_memory()
                return
            self._incomplete_bytes += self._fed_bytes
            if in_head:
                self._keep_head_text(bytes(data), len(self.messages) - before)
            if self._incomplete_bytes > self._options.head_bytes_max + SLICE_BYTES:
                self._reject(BadRequest(431, "request headers, trailers or chunk extensions are too large"))
            else:
                self._check_memory()

    def _feed_body(self, message: Message, data: Data) -> Data:
        """Parse the body bytes in ``data``, and return the rest.

        The rest is fed separately, so that its start is known if llhttp rejects it.
        """
        for _ in range(_SPLITS_MAX):
            chunked = message.head is not None and message.head.chunked
            end = _possible_body_end(bytes(data)) if chunked else self._body_remaining
            if end >= len(data) or self._message is not message:
                break
            self._parse(data[:end])
            data = data[end:]
        return data

    def _keep_head_text(self, data: bytes, completed: int) -> None:
        """Keep the start of a head, in case llhttp rejects the rest.

        ``completed`` is the number of requests that ended in ``data`` before this head began.
        """
        text = self._head_text
        if text is not None:
            self._head_text = text + data if len(text) + len(data) <= PARTIAL_HEAD_BYTES_MAX + SLICE_BYTES else None
            self._complete_before += completed

    def _check_memory(self) -> None:
        """Account for an incomplete head or trailers; reject the request if the memory budget is exceeded."""
        count = len(self._fields)
        size = self._incomplete_bytes
        if size:
            size += FIELD_BYTES * count + (len(self._head_text) if self._head_text is not None else 0)
        if count > self._options.header_count_max:
            self._reject(BadRequest(431, "request has too many headers or trailers"))
        elif not self._account_buffered(size):
            self._reject(BadRequest(503, "the proxy is buffering too many incomplete requests", OUT_OF_MEMORY))

    def _rewrite(self, rewriter: HeadRewriter, data: bytes) -> None:
        """Append ``data`` to a head that llhttp rejected, and parse it again once it is complete."""
        self._rewriter = rewriter
        self._fields = []
        self._url = b""
        try:
            rewritten = rewriter.add(data)
        except InvalidHead as error:
            self._reject(BadRequest(400, f"malformed request: {error}"))
            return
        if rewritten is None:
            self._incomplete_bytes = rewriter.size
            if rewriter.size > self._options.head_bytes_max:
                self._reject(BadRequest(431, "request headers are too large"))
            else:
                self._check_memory()
            return
        self._rewriter = None
        self._restart()
        self._method, self._target = rewriter.method, rewriter.target
        self._rewritten = True
        self._parse(rewritten[0])
        self._rewritten = False
        self._method = self._target = b""
        if rewritten[1]:
            self._parse(rewritten[1])

    def resume(self) -> None:
        """Resume parsing, because the server did not switch protocols."""
        pending, self.after_upgrade = self.after_upgrade, None
        self._restart()
        if pending:
            self.feed(pending)

    def _reject(self, rejection: BadRequest) -> None:
        self._rewriter = None
        self._account_buffered(0)
        if self.stopped:
            return  # what follows the connection's last request is ignored
        self.stopped = True
        self.head_started = False
        self._url = b""
        self._fields = []
        self._parser = None  # it may hold the beginning of a field
        if self._message is not None:
            self._message.rejection = rejection
        else:
            self.messages.append(Message(None, rejection))

    def _upgrade(self, parser: HttpRequestParser, rest: Data) -> None:
        """Handle a head with ``Upgrade``, or a CONNECT, after which the parser has stopped."""
        method, version = self._method or parser.get_method(), parser.get_http_version()
        fields, url, rejection = self._fields, self._target or self._url, self._error
        self._rewritten = False
        try:
            self._check_size(url, fields)
            head = read_request_head(method, url, version, fields, keep_alive=parser.should_keep_alive())
        except BadRequest as error:
            rejection = error
        else:
            if method == b"CONNECT" and head.has_body:
                rejection = BadRequest(400, "a CONNECT must not have a body")
        self._message = None
        self._account_buffered(0)
        if rejection is not None:
            self._reject(rejection)
        elif method == b"CONNECT" or (head.upgrade and not head.chunked and not head.http10):
            self.head_started = False
            self._head_text = b""
            message = Message(head)
            self.messages.append(message)
            if head.length:
                self._message = message
                self._upgrade_body_remaining = head.length
                self._feed_body_before_switch(bytes(rest))
            else:
                message.complete = True
                self.after_upgrade = rest
        else:
            self._restart()
            self._parse(without_upgrade(method, url, version, fields))
            if rest:
                self._parse(rest)

    def _feed_body_before_switch(self, data: bytes) -> None:
        """Consume the body of an upgrade request, and buffer what follows it."""
        message, remaining = self._message, self._upgrade_body_remaining
        if message is None or not data:
            return
        message.body.append(data[:remaining])
        self._upgrade_body_remaining = max(0, remaining - len(data))
        if not self._upgrade_body_remaining:
            message.complete = True
            self._message = None
            self.after_upgrade = data[remaining:]

    def _check_size(self, url: bytes, fields: list[Field]) -> None:
        if (
            self._incomplete_bytes + self._fed_bytes <= self._options.head_bytes_max
            and len(fields) <= self._options.header_count_max
        ):
            return  # the bytes received are within the limits, so the head is too
        if len(fields) > self._options.header_count_max:
            raise BadRequest(431, "request has too many headers or trailers")
        size = sum([len(name) + len(value) + 4 for name, value in fields], len(url))
        if size > self._options.head_bytes_max:
            reason = HEADER_LIMIT if size <= HEAD_BYTES_MAX else BAD_REQUEST
            raise BadRequest(431, "request headers or trailers are too large", reason)

    # Callbacks of httptools

    def on_message_begin(self) -> None:
        self.head_started = True

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self._fields.append((name, value))

    def on_headers_complete(self) -> None:
        parser = self._parser
        assert parser is not None
        if parser.should_upgrade():
            return  # feed() handles it
        fields, self._fields = self._fields, []
        head, self._scanned = self._scanned, None
        if head is None:
            method, version = self._method or parser.get_method(), parser.get_http_version()
            try:
                self._check_size(self._url, fields)
                url = self._target or self._url
                head = read_request_head(method, url, version, fields, keep_alive=parser.should_keep_alive())
            except BadRequest as error:
                self._error = error
                raise
        self._url = b""
        self._incomplete_bytes = 0
        self.head_started = False
        self._start(head)

    def on_body(self, body: bytes) -> None:
        self._body_remaining -= len(body)
        self._message.body.append(body)  # type: ignore[union-attr]

    def on_message_complete(self) -> None:
        message = self._message
        if message is None:
            return  # an upgrade request
        message.complete = True
        self._message = None
        if self._fields:
            fields, self._fields = self._fields, []
            try:
                self._check_size(b"", fields)
            except BadRequest as error:
                message.complete = False
                self._message = message
                self._error = error
                raise
            message.trailers = fields
        if not message.head.keep_alive:  # type: ignore[union-attr]
            self.stopped = True
