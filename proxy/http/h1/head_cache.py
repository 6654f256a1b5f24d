"""Cache of parsed heads, by their bytes.

A parser that calls back for each field is a third of a request's cost, while a service's requests and responses often
differ from those before in their first line only, or not at all. So the result for the lines below the first is
cached by their bytes, and that for a first line by itself: equal bytes in an equal parser state mean the same. Only
the simplest heads are cached (HTTP/1.1, a length or no body, a connection that stays open); llhttp parses all others,
from their beginning.

``tests/property/test_http_head_cache.py`` compares cached with parsed heads.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from proxy.http.h1.head import Field, RequestHead, ResponseHead

KEPT_MAX: Final = 512
"""Entries of each kind; a full cache is emptied, and what is in use returns soon."""
KEPT_BYTES_MAX: Final = 2048
"""Longer heads are not cached."""
TRIALS: Final = 8
"""After this many misses in a row on a connection, only one head in as many is cached."""
_END: Final = b"\r\n\r\n"


class _CachedHead:
    """The parsed fields of a head. The lists must not be changed."""

    def __init__(
        self,
        fields: list[Field],
        lines: list[bytes],
        length: int | None,
        count: int,
        status: int = 0,
        reason: bytes = b"",
        dated: bool = False,
    ) -> None:
        self.fields = fields
        self.lines = lines
        self.length = length
        self.count = count
        """Number of fields received, hop-by-hop ones included."""
        self.status = status
        self.reason = reason
        self.dated = dated
        self.derived: list[object] = []


_blocks: Final[dict[bytes, _CachedHead]] = {}
"""Fields of requests, by the bytes between the first line and the body."""
_first_lines: Final[dict[bytes, tuple[bytes, bytes] | None]] = {}
"""Method and target, by a request's first line; None for one that is not of the simplest kind."""
_responses: Final[dict[bytes, _CachedHead]] = {}
"""Heads of responses, by all of their bytes."""


def cached_request(data: bytes, head_bytes_max: int, header_count_max: int) -> tuple[RequestHead, int] | None:
    """Return the head of the one request that ``data`` is, and the offset of its body; None when it is not cached."""
    first = data.find(b"\r\n")
    end = data.find(_END, first) + 4 if first > 0 else 0
    if end < 4 or end > head_bytes_max:
        return None
    known = _blocks.get(data[first:end])
    if known is None or known.count > header_count_max or (known.length or 0) != len(data) - end:
        return None
    line = _read_first_line(data[:first])
    if line is None:
        return None
    head = RequestHead(line[0], line[1], http10=False, keep_alive=True)
    head.fields, head.lines, head.length = known.fields, known.lines, known.length
    head.is_shared = True
    return head, end


def cache_request(data: bytes, head: RequestHead, count: int) -> None:
    """Cache the head that llhttp parsed from ``data``, which was one whole request with ``count`` fields and nothing
    else."""
    if head.http10 or not head.keep_alive or head.chunked or head.upgrade or head.expects or head.logs_in:
        return
    first = data.find(b"\r\n")
    end = _end_of_head(data, head.length or 0)
    # Only below a valid first line were the lines read as fields.
    if end and data[:first] == head.method + b" " + head.target + b" HTTP/1.1":
        _keep(_blocks, data[first:end], _CachedHead(head.fields, head.lines, head.length, count))


def cached_response(data: bytes, head_bytes_max: int, header_count_max: int) -> tuple[ResponseHead, int] | None:
    """Return the head of the one final response that ``data`` is, and the offset of its body; None when it is not
    cached.

    Not for a response to HEAD, whose length is not that of a body.
    """
    end = data.find(_END) + 4
    if end < 4 or end > head_bytes_max:
        return None
    known = _responses.get(data[:end])
    if known is None or known.count > header_count_max or known.length != len(data) - end:
        return None
    head = ResponseHead(known.status, known.reason)
    head.dated, head.derived = known.dated, known.derived
    head.fields, head.lines, head.length = known.fields, known.lines, known.length
    return head, end


def cache_response(data: bytes, head: ResponseHead, fields: list[Field], lines: list[bytes], count: int) -> None:
    """Cache the head that llhttp parsed from ``data``.

    ``data`` was one whole final response of HTTP/1.1 with ``count`` fields and nothing else, not to a HEAD, on a
    connection that stays open. ``fields`` and ``lines`` are those before any edit of ``head``.
    """
    if head.length is None or head.chunked or head.upgrade or head.status in (204, 304):
        return
    end = _end_of_head(data, head.length)
    if end:
        _keep(
            _responses,
            data[:end],
            _CachedHead(fields, lines, head.length, count, head.status, head.reason, head.dated),
        )


def _end_of_head(data: bytes, length: int) -> int:
    """Return the offset at which the head ends, before ``length`` bytes of body; 0 when that is in doubt."""
    end = data.find(_END) + 4
    if end < 4 or end > KEPT_BYTES_MAX or len(data) - end != length:
        return 0
    # Another line end, should a parser ever accept one, could have ended the head earlier.
    return end if data.count(b"\n", 0, end) == data.count(b"\r\n", 0, end) else 0


def _keep(known: dict[bytes, _CachedHead], key: bytes, what: _CachedHead) -> None:
    if len(known) >= KEPT_MAX:
        known.clear()
    known[key] = what


class _FirstLine:
    """Parser of a first line without fields."""

    def __init__(self) -> None:
        self.parser = HttpRequestParser(self)
        self.target = b""
        self.headers = False
        self.requests = 0

    def on_url(self, url: bytes) -> None:
        self.target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers = True

    def on_message_complete(self) -> None:
        self.requests += 1

    def read(self, line: bytes) -> tuple[bytes, bytes] | None:
        """Return method and target, or None, after which this parser is of no use."""
        self.target = b""
        self.requests = 0
        try:
            self.parser.feed_data(line + _END)
        except (HttpParserError, HttpParserUpgrade):
            return None
        target = self.target
        if self.requests != 1 or self.headers or self.parser.get_http_version() != "1.1":
            return None
        if target[:1] != b"/" or b"#" in target:
            return None
        return self.parser.get_method(), target


_reader: Final[list[_FirstLine]] = []


def _read_first_line(line: bytes) -> tuple[bytes, bytes] | None:
    if line in _first_lines:
        return _first_lines[line]
    reader = _reader.pop() if _reader else _FirstLine()
    found = reader.read(line)
    if found is not None:
        _reader.append(reader)
    if len(line) <= KEPT_BYTES_MAX:
        if len(_first_lines) >= KEPT_MAX:
            _first_lines.clear()
        _first_lines[line] = found
    return found


def forget_all() -> None:
    """Empty the caches (for tests)."""
    _blocks.clear()
    _first_lines.clear()
    _responses.clear()


def sizes() -> Sequence[int]:
    """Return the number of entries of each kind."""
    return len(_blocks), len(_first_lines), len(_responses)
