"""Rewrites heads that RFC 9110 and 9112 permit but llhttp rejects, so that llhttp accepts them.

- An unknown request method is replaced by POST, and the caller restores it.
- Non-ASCII bytes in a request target are replaced, and the caller restores them too.
- A ``Content-Length`` that is repeated with the same value is merged.
- If all lines of a response or a CONNECT end in a bare LF, they get CRLF. Small servers and Go's ``net/rpc`` send
  such heads. In neither case can the line endings hide a following message.
- Folded response headers are joined with a space, and whitespace before the colon is removed (RFC 9112, sections 5.2
  and 5.1).

The strict parser then reads the result, so any other defect is still rejected. A method that differs from a
registered method only in case is also rejected, because an app that ignores case would see a method that no
permission has checked.
"""

import re
from contextlib import suppress
from typing import Final

from httptools import HttpParserError, HttpRequestParser

from proxy.errors import ProxyError
from proxy.http.counters import METHODS

PARTIAL_HEAD_BYTES_MAX: Final = 16 * 1024
"""How much of a fragmented head is kept in case llhttp rejects it."""
_METHOD_BYTES_MAX: Final = 64
_FIXABLE_ERRORS: Final = (
    "Content-Length",
    "method",
    "char in url",
    "after version",
    "after response line",
    "response status",
)
"""Substrings of the llhttp errors that rewriting can fix."""
_FIXABLE_RESPONSE_ERRORS: Final = ("header token", "header field char", "header value char", "after header value")
_OBS_FOLD: Final = re.compile(rb"[ \t]*\r\n[ \t]+")
_SPACE_BEFORE_COLON: Final = re.compile(rb"\r\n([!#$%&'*+.^_`|~0-9A-Za-z-]+)[ \t]+:")
_TOKEN_OCTETS: Final = bytes(octet for octet in range(0x21, 0x7F) if octet not in b'"(),/:;<=>?@[\\]{}')
_TO_ASCII: Final = bytes(range(0x80)) + b"x" * 0x80
_LENGTH: Final = re.compile(
    rb"\r\ncontent-length:[ \t]*([0-9]+(?:[ \t]*,[ \t]*[0-9]+)*)[ \t]*(?=\r\n)", re.IGNORECASE
)


class InvalidHead(ProxyError):
    """A rejected head that rewriting cannot fix."""


def may_be_rewritten(error: str, *, is_request: bool) -> bool:
    """Whether rewriting the head may fix this llhttp error."""
    if any(part in error for part in _FIXABLE_ERRORS):
        return True
    return not is_request and any(part in error for part in _FIXABLE_RESPONSE_ERRORS)


class _Counter:
    """Counts the requests that a parser completes."""

    def __init__(self) -> None:
        self.count = 0

    def on_message_complete(self) -> None:
        self.count += 1


def end_of_requests(text: bytes, count: int) -> int:
    """Return the offset at which the first ``count`` requests in ``text`` end, which llhttp does not report."""
    low, high = 0, len(text) if count else 0
    while low < high:
        middle = (low + high) // 2
        counter = _Counter()
        with suppress(HttpParserError):  # an error in the data after them
            HttpRequestParser(counter).feed_data(text[:middle])
        if counter.count < count:
            low = middle + 1
        else:
            high = middle
    return low


class HeadRewriter:
    """Buffers a head that llhttp rejected, until it is complete and can be rewritten."""

    __slots__ = ("_data", "_is_request", "_searched", "method", "target")

    def __init__(self, *, is_request: bool) -> None:
        self.method = b""
        """The request's real method, if the rewritten head has POST instead; otherwise empty."""
        self.target = b""
        """The request's real target, if it was replaced in the rewritten head; otherwise empty."""
        self._is_request = is_request
        self._data = bytearray()
        self._searched = 0

    @property
    def size(self) -> int:
        """Number of bytes held."""
        return len(self._data)

    def add(self, data: bytes) -> tuple[bytes, bytes] | None:
        """Append received data; return the rewritten head and what follows it, or None if it is incomplete.

        Raises :class:`InvalidHead`.
        """
        buffered = self._data
        buffered += data
        if not self._searched:
            while buffered.startswith((b"\r", b"\n")):
                del buffered[0]  # empty lines before a message are skipped (RFC 9112, section 2.2)
            if self._is_request:
                self._check_method(bytes(buffered[: _METHOD_BYTES_MAX + 1]))
        first_line_end = buffered.find(b"\n")
        if first_line_end < 0:
            return None
        bare_lf = buffered[first_line_end - 1 : first_line_end] != b"\r"
        if bare_lf and self._is_request and not buffered.startswith(b"CONNECT "):
            raise InvalidHead("its lines end in a bare line feed")
        terminator = b"\n\n" if bare_lf else b"\r\n\r\n"
        end = buffered.find(terminator, max(0, self._searched - len(terminator)))
        self._searched = len(buffered)
        if bare_lf and b"\r" in buffered[: end if end >= 0 else len(buffered)]:
            raise InvalidHead("some of its lines end in a bare line feed and some do not")
        if end < 0:
            return None
        head, rest = bytes(buffered[: end + len(terminator)]), bytes(buffered[end + len(terminator) :])
        if bare_lf:
            head = head.replace(b"\n", b"\r\n")
        if not self._is_request:
            head = _unfold_headers(head)
        elif len(words := head[: head.index(b"\r\n")].split(b" ")) == 3 and not words[1].isascii():
            self.target = words[1]
            head = head.replace(self.target, self.target.translate(_TO_ASCII), 1)
        if self.method:
            head = b"POST" + head[len(self.method) :]
        return _merge_content_lengths(head), rest

    def _check_method(self, text: bytes) -> None:
        """Validate the method at the start of ``text``, which may be incomplete."""
        method, space, _ = text.partition(b" ")
        if len(method) > _METHOD_BYTES_MAX or method.translate(None, _TOKEN_OCTETS):
            raise InvalidHead("the method is malformed")
        if space:
            name = method.decode("ascii")
            if name == "PRI" or (name.upper() in METHODS and name not in METHODS):
                raise InvalidHead(f"the method {name} is not allowed")
            if name != "CONNECT":
                self.method = method


def _unfold_headers(head: bytes) -> bytes:
    """Return a response head with folded headers joined, and no whitespace before a colon."""
    start = head.index(b"\r\n") + 2
    if head[start : start + 1] in (b" ", b"\t"):
        return head  # a continuation line before the first header is invalid
    joined = head[:start] + _OBS_FOLD.sub(b" ", head[start:])
    return _SPACE_BEFORE_COLON.sub(rb"\r\n\1:", joined)


def _merge_content_lengths(head: bytes) -> bytes:
    """Return the head with duplicate ``Content-Length`` headers merged, if they are all equal."""
    header_values: list[bytes] = _LENGTH.findall(head)
    values = {value.strip(b" \t") for item in header_values for value in item.split(b",")}
    if len(values) != 1 or header_values == list(values):
        return head
    end = head.index(b"\r\n")
    return head[:end] + b"\r\nContent-Length: " + values.pop() + _LENGTH.sub(b"", head[end:])
