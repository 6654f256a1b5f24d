"""Fast path: validates a simple HTTP/1.1 head in one pass, and keeps its headers as a slice of the received bytes.

A head is *simple* if it is complete, is printable ASCII, has each header exactly in the form ``name: value``, and
uses no feature beyond keep-alive and the two kinds of body framing. Nearly all heads are simple.

The scanner rejects nothing. It returns None for a head that is not simple, and llhttp parses that head. For a simple
head both give the same result, which ``tests/property/test_http_scanner.py`` checks. Unless mypyc has compiled it,
the scanner is slower than llhttp, so it then returns None for every head.
"""

from typing import Final

from mypy_extensions import i64

from proxy.http.h1 import head as heads
from proxy.http.h1.head import Http1Request, Http1Response
from proxy.message.headers import Headers
from proxy.message.octets import (
    ALPHANUMERIC,
    COLON,
    CR,
    FOLD,
    INTERPRETED,
    LF,
    LOWER,
    SPACE,
    has_at,
    has_translated_at,
    octet_set,
    printable_end,
    span_end,
)

_METHODS: Final = [b"GET", b"POST", b"PUT", b"DELETE", b"HEAD", b"PATCH", b"OPTIONS"]
_TOKEN: Final = octet_set(ALPHANUMERIC + b"!#$%&'*+-.^_`|~")
_TARGET: Final = octet_set(bytes(range(0x21, 0x7F)).replace(b"#", b""))
_HOST: Final = octet_set(ALPHANUMERIC + b"._-:[]")
_REQUEST_VERSION: Final = b" HTTP/1.1"
_RESPONSE_VERSION: Final = b"HTTP/1.1 "
_DIGITS_MAX: Final = 15
_NEEDS_PARSER: Final = -1
"""The header kind that requires the full parser."""
_PARSER_ONLY_NAMES: Final = (b"upgrade", b"expect", b"proxy-connection")
_NAMES: Final = [b"", *heads.KINDS]
_KINDS: Final = [
    _NEEDS_PARSER if name in _PARSER_ONLY_NAMES else heads.KINDS.get(name, heads.PLAIN) for name in _NAMES
]


def _slot(length: i64, first: i64) -> i64:
    """Hash a header name by its length and first letter, ignoring case. No two of :data:`_NAMES` collide."""
    return length << 5 | first & 31


_SLOTS: Final = {_slot(len(name), name[0]): number for number, name in enumerate(_NAMES) if name}
_NUMBER_IN_SLOT: Final = bytes([_SLOTS.get(slot, 0) for slot in range(max(_SLOTS) + 1)])
assert len(_SLOTS) == len(heads.KINDS)


class HeadScanner:
    """Scans heads within limits. The only state that outlives a scan is :attr:`end`."""

    def __init__(self, bytes_max: int, headers_max: int) -> None:
        self._bytes_max: i64 = bytes_max
        self._headers_max: i64 = headers_max
        self.end: i64 = 0
        """The offset after the last head that was returned."""
        self._host = b""
        self._length: i64 = -1
        self._chunked = self._closes = self._has_date = self._connection_auth = False

    def request(self, data: bytes, start: i64) -> Http1Request | None:
        """Return the request head at ``start``, if it is simple."""
        method = None if INTERPRETED else _method_at(data, start)
        if method is None:
            return None
        target: i64 = start + len(method) + 1
        target_end = span_end(data, target, _TARGET)
        if not has_at(data, target, b"/") or not has_at(data, target_end, _REQUEST_VERSION):
            return None
        headers = self._headers(data, start, target_end + len(_REQUEST_VERSION))
        host, self._host = self._host, b""
        if headers is None or not host or (self._chunked and self._closes):
            return None
        head = Http1Request(method, data[target:target_end], http10=False, keep_alive=not self._closes)
        head.headers = headers
        head.authority = host
        head.chunked = self._chunked
        head.connection_auth = self._connection_auth
        if self._length >= 0:
            head.length = self._length
        return head

    def response(self, data: bytes) -> Http1Response | None:
        """Return the head at the start of ``data``, if it is a simple final response."""
        if INTERPRETED or not has_at(data, 0, _RESPONSE_VERSION) or len(data) < 13 or data[12] != SPACE:
            return None
        status = _number(data, 9, 12)
        reason_end = printable_end(data, 13)
        headers = self._headers(data, 0, reason_end) if status >= 200 else None
        if headers is None:
            return None
        if (self._chunked or self._length >= 0) == (status == 204 or status == 304):
            return None  # a close-delimited body, or framing headers on a response that has no body
        head = Http1Response(status, data[13:reason_end])
        head.headers = headers
        head.chunked = self._chunked
        head.has_date = self._has_date
        head.keep_alive = not self._closes
        if self._length >= 0:
            head.length = self._length
        return head

    def _headers(self, data: bytes, start: i64, at: i64) -> Headers | None:
        """Return the end-to-end headers of the head at ``start``, whose first line ends at ``at``."""
        self._host = b""
        self._length = -1
        self._chunked = self._closes = self._has_date = self._connection_auth = False
        size: i64 = len(data)
        count: i64 = 0
        kept, run_start = b"", at  # the lines kept so far, and the offset after the last dropped line
        while True:
            if at + 4 > size or data[at] != CR or data[at + 1] != LF:
                return None
            if data[at + 2] == CR and data[at + 3] == LF:
                break
            colon = span_end(data, at + 2, _TOKEN)
            value = colon + 2
            end = printable_end(data, value)
            count += 1
            if colon == at + 2 or end == value or data[colon] != COLON or data[colon + 1] != SPACE:
                return None
            if data[value] == SPACE or data[end - 1] == SPACE or count > self._headers_max:
                return None
            kind = _kind_at(data, at + 2, colon)
            if kind != heads.PLAIN:
                if not self._record_header(kind, data, value, end):
                    return None
                if kind == heads.DROP or kind == heads.CONNECTION or kind == heads.TRANSFER_ENCODING:
                    kept, run_start = kept + data[run_start:at], end
            at = end
        self.end = at + 4
        if self.end - start > self._bytes_max or (self._chunked and self._length >= 0):
            return None
        return Headers(None, kept + data[run_start:at] if kept else data[run_start:at])

    def _record_header(self, kind: i64, data: bytes, start: i64, end: i64) -> bool:
        """Record a header that affects the proxy, with its value at these offsets; return whether it is simple."""
        if kind == heads.HOST:
            if self._host or span_end(data, start, _HOST) != end:
                return False
            self._host = data[start:end]
        elif kind == heads.CONTENT_LENGTH:
            if self._length >= 0:
                return False
            self._length = _number(data, start, end)
            return self._length >= 0
        elif kind == heads.CONNECTION:
            if self._closes:
                return False
            self._closes = _is_word(data, start, end, b"close")
            return self._closes or _is_word(data, start, end, b"keep-alive")
        elif kind == heads.TRANSFER_ENCODING:
            if self._chunked:
                return False
            self._chunked = _is_word(data, start, end, b"chunked")
            return self._chunked
        elif kind == heads.DATE:
            self._has_date = True
        elif kind == heads.AUTHORIZATION:
            self._connection_auth = self._connection_auth or heads.is_connection_auth(data[start:end])
        return kind != _NEEDS_PARSER


def _method_at(data: bytes, at: i64) -> bytes | None:
    """Return the common method that is at the offset and followed by a space."""
    for method in _METHODS:
        if has_at(data, at, method) and has_at(data, at + len(method), b" "):
            return method
    return None


def _kind_at(data: bytes, start: i64, end: i64) -> i64:
    """Return the kind of the header whose name is at these offsets."""
    slot = _slot(end - start, data[start])
    number = _NUMBER_IN_SLOT[slot] if slot < len(_NUMBER_IN_SLOT) else 0
    if not number:
        return heads.PLAIN
    if has_translated_at(data, start, _NAMES[number], LOWER):
        return _KINDS[number]
    return _NEEDS_PARSER if has_translated_at(data, start, _NAMES[number], FOLD) else heads.PLAIN


def _is_word(data: bytes, start: i64, end: i64, word: bytes) -> bool:
    return end - start == len(word) and has_translated_at(data, start, word, LOWER)


def _number(data: bytes, at: i64, end: i64) -> i64:
    """Return the decimal number at these offsets; -1 if it is not a number or has too many digits."""
    if end - at > _DIGITS_MAX:
        return -1
    number: i64 = 0
    while at < end:
        digit: i64 = data[at] - 0x30
        if digit < 0 or digit > 9:
            return -1
        number = number * 10 + digit
        at += 1
    return number
