"""Heads that llhttp refuses although RFC 9110 and 9112 permit them, rewritten into ones that it takes:

- a request whose method it does not know gets POST in its place, which the caller undoes,
- a ``Content-Length`` that is repeated with the same value is said once,
- the lines of a response, or of a CONNECT, that all end in a bare line feed get their carriage return: small servers
  write such, and Go's ``net/rpc``. Neither has anything after it that the lines' ends could hide,
- a field of a response that goes on in the next line is joined by a space, and blanks before its colon are removed
  (RFC 9112, sections 5.2 and 5.1).

The strict parser then reads the result, so all that is wrong beside these is refused as ever. A method that differs
from a registered one in its case only is not taken: apps that ignore case would see a method that no permission saw.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

from httptools import HttpParserError, HttpRequestParser

from proxy.errors import ProxyError
from proxy.http.counters import METHODS

KEPT_BYTES_MAX: Final = 16 * 1024
"""Of a head that arrives in pieces, so much is kept in case that llhttp refuses it."""
_METHOD_BYTES_MAX: Final = 64
_REWRITTEN: Final = ("Content-Length", "method", "after version", "after response line", "response status")
"""Parts of llhttp's errors about what is rewritten."""
_REWRITTEN_IN_RESPONSES: Final = ("header token", "header field char", "header value char", "after header value")
_CONTINUED: Final = re.compile(rb"[ \t]*\r\n[ \t]+")
_BLANK_BEFORE_COLON: Final = re.compile(rb"\r\n([!#$%&'*+.^_`|~0-9A-Za-z-]+)[ \t]+:")
_TOKEN_OCTETS: Final = bytes(octet for octet in range(0x21, 0x7F) if octet not in b'"(),/:;<=>?@[\\]{}')
_LENGTH: Final = re.compile(
    rb"\r\ncontent-length:[ \t]*([0-9]+(?:[ \t]*,[ \t]*[0-9]+)*)[ \t]*(?=\r\n)", re.IGNORECASE
)


class HeadRefused(ProxyError):
    """A head that cannot be rewritten either."""


def may_be_rewritten(problem: str, *, is_request: bool) -> bool:
    """Whether llhttp's error about a head is one of those that the rewritten head may not have."""
    if any(part in problem for part in _REWRITTEN):
        return True
    return not is_request and any(part in problem for part in _REWRITTEN_IN_RESPONSES)


class _Counter:
    """Counts the requests that a parser completes."""

    def __init__(self) -> None:
        self.count = 0

    def on_message_complete(self) -> None:
        self.count += 1


def end_of_requests(text: bytes, count: int) -> int:
    """Return where the first ``count`` requests in ``text`` end, which begins with them. llhttp does not tell."""
    low, high = 0, len(text) if count else 0
    while low < high:
        middle = (low + high) // 2
        counter = _Counter()
        with suppress(HttpParserError):  # about what comes after them
            HttpRequestParser(counter).feed_data(text[:middle])
        if counter.count < count:
            low = middle + 1
        else:
            high = middle
    return low


class RefusedHead:
    """A head that llhttp refused, from its first byte on, until it is whole and rewritten."""

    __slots__ = ("_data", "_is_request", "_searched", "method")

    def __init__(self, *, is_request: bool) -> None:
        self.method = b""
        """The method of a request in whose place the rewritten head has POST; empty when it has the request's."""
        self._is_request = is_request
        self._data = bytearray()
        self._searched = 0

    @property
    def size(self) -> int:
        """Number of bytes held."""
        return len(self._data)

    def add(self, data: bytes) -> tuple[bytes, bytes] | None:
        """Add what was received; return the rewritten head and what follows it, or None while it is not whole.

        Raises :class:`HeadRefused`.
        """
        held = self._data
        held += data
        if not self._searched:
            while held.startswith((b"\r", b"\n")):
                del held[0]  # empty lines before a message are skipped (RFC 9112, section 2.2)
            if self._is_request:
                self._check_method(bytes(held[: _METHOD_BYTES_MAX + 1]))
        first = held.find(b"\n")
        if first < 0:
            return None
        bare = held[first - 1 : first] != b"\r"
        if bare and self._is_request and not held.startswith(b"CONNECT "):
            raise HeadRefused("its lines end in a bare line feed")
        blank = b"\n\n" if bare else b"\r\n\r\n"
        end = held.find(blank, max(0, self._searched - len(blank)))
        self._searched = len(held)
        if bare and b"\r" in held[: end if end >= 0 else len(held)]:
            raise HeadRefused("some of its lines end in a bare line feed and some do not")
        if end < 0:
            return None
        head, rest = bytes(held[: end + len(blank)]), bytes(held[end + len(blank) :])
        if bare:
            head = head.replace(b"\n", b"\r\n")
        if not self._is_request:
            head = _with_plain_fields(head)
        if self.method:
            head = b"POST" + head[len(self.method) :]
        return _with_one_length(head), rest

    def _check_method(self, text: bytes) -> None:
        """Check the method at the beginning of ``text``, as far as it is there."""
        method, space, _ = text.partition(b" ")
        if len(method) > _METHOD_BYTES_MAX or method.translate(None, _TOKEN_OCTETS):
            raise HeadRefused("the method is malformed")
        if space:
            name = method.decode("ascii")
            if name == "PRI" or (name.upper() in METHODS and name not in METHODS):
                raise HeadRefused(f"the method is {name}")
            if name != "CONNECT":
                self.method = method


def _with_plain_fields(head: bytes) -> bytes:
    """Return a response's head with each field in one line, and no blank before its colon."""
    start = head.index(b"\r\n") + 2
    if head[start : start + 1] in (b" ", b"\t"):
        return head  # a line before the first field continues none
    joined = head[:start] + _CONTINUED.sub(b" ", head[start:])
    return _BLANK_BEFORE_COLON.sub(rb"\r\n\1:", joined)


def _with_one_length(head: bytes) -> bytes:
    """Return the head with one ``Content-Length`` if all that it has are the same."""
    found: list[bytes] = _LENGTH.findall(head)
    values = {value.strip(b" \t") for each in found for value in each.split(b",")}
    if len(values) != 1:
        return head
    end = head.index(b"\r\n")
    return head[:end] + b"\r\nContent-Length: " + values.pop() + _LENGTH.sub(b"", head[end:])
