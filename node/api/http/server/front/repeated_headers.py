"""Handles repeated request headers as Consul does. Pure.

aiohttp rejects a request that repeats a header in `SINGLE_VALUED`, and llhttp rejects a repeated Content-Length. Real
clients send such requests: Terraform's Consul provider sends ``Content-Type`` twice with each write. Consul uses the
first value, so the others are removed before aiohttp parses the head. A repeated ``Host`` or ``Transfer-Encoding``,
or a conflicting ``Content-Length``, is kept and rejected, because a proxy may have used the other value.
"""

import re
from typing import Literal

from node.api.http.server.front.heartbeat_notes import with_valid_note

SINGLE_VALUED = frozenset(
    {b"content-length", b"content-location", b"content-range", b"content-type"}
    | {b"etag", b"max-forwards", b"server", b"user-agent"}
)
"""Single-valued headers whose duplicates can be dropped safely (``Content-Length`` only if the values match)."""
BUFFERED_BYTES_MAX = 64 * 1024
"""Maximum bytes of an incomplete head or line to buffer. Beyond it, aiohttp gets them unchanged."""

_Next = Literal["head", "chunk", "trailers", "unknown"]

_FRAMING = re.compile(rb"\r\n(content-length|transfer-encoding|upgrade):([^\r\n]*)(?=\r\n)", re.IGNORECASE)
_CHUNK = re.compile(rb"([0-9a-fA-F]{1,15})[ \t]*(?:;[^\r\n]*)?\r\n")


def without_duplicates(head: bytes) -> bytes:
    """Return a request head without harmless duplicate headers, keeping the first value of each."""
    values: dict[bytes, bytes] = {}
    lines = []
    for line in head.split(b"\r\n"):
        name, _, value = line.partition(b":")
        name = name.lower()
        value = value.strip(b" \t")
        if name in values and (name != b"content-length" or values[name] == value):
            continue
        if name in SINGLE_VALUED:
            values[name] = value
        lines.append(line)
    return b"\r\n".join(lines)


class RequestStream:
    """Filters a connection's request bytes: heads are repaired, and bodies pass unchanged.

    It tracks where each body ends. After anything it cannot follow (an upgrade, or malformed input), the rest of the
    connection passes unchanged, for aiohttp to reject.
    """

    __slots__ = ("_body", "_buffer", "_next")

    def __init__(self) -> None:
        self._next: _Next = "head"
        self._body = 0
        """Remaining bytes of the body, or of its current chunk."""
        self._buffer = b""
        """The incomplete start of the next head or line."""

    def feed(self, data: bytes) -> bytes:
        """Process received bytes, and return those to pass on."""
        if len(data) <= self._body:
            self._body -= len(data)
            return data
        passed = []
        if self._body:
            passed.append(data[: self._body])
            data = data[self._body :]
            self._body = 0
        data = self._buffer + data
        while data:
            if self._next == "unknown":
                passed.append(data)
                data = b""
                break
            end = self._end(data)
            if not end:
                if len(data) > BUFFERED_BYTES_MAX and self._next == "head":
                    data = with_valid_note(data)
                if len(data) <= BUFFERED_BYTES_MAX:
                    break
                self._next = "unknown"
                continue
            part = data[:end]
            data = data[end:]
            passed.append(self._consume(part))
            passed.append(data[: self._body])
            skipped = min(self._body, len(data))
            data = data[skipped:]
            self._body -= skipped
        self._buffer = data
        return b"".join(passed)

    def _end(self, data: bytes) -> int:
        """Return the end offset of the leading head or line, or 0 if it is incomplete."""
        # An empty line before a request is not part of it.
        delimiter = b"\r\n\r\n" if self._next == "head" and not data.startswith(b"\r\n") else b"\r\n"
        at = data.find(delimiter)
        return 0 if at < 0 else at + len(delimiter)

    def _consume(self, part: bytes) -> bytes:
        """Update the state from a head, chunk size or trailer. Return the bytes to pass on in its place."""
        if self._next == "trailers":
            if part == b"\r\n":
                self._next = "head"
        elif self._next == "chunk":
            size = _CHUNK.fullmatch(part)
            if size is None:
                self._next = "unknown"
            elif int(size[1], 16):
                self._body = int(size[1], 16) + 2  # plus CRLF
            else:
                self._next = "trailers"
        elif part != b"\r\n":
            self._next, self._body = _body_framing(part)
            return with_valid_note(without_duplicates(part))
        return part


def _body_framing(head: bytes) -> tuple[_Next, int]:
    """Return the next state after a request head, and the length of the body."""
    headers = {name.lower(): value.strip(b" \t").lower() for name, value in _FRAMING.findall(head)}
    coding = headers.get(b"transfer-encoding")
    length = headers.get(b"content-length", b"0")
    if headers.get(b"upgrade") in (b"websocket", b"tcp") or not length.isdigit() or len(length) > 18:
        return "unknown", 0
    if coding is None:
        return "head", int(length)
    return ("chunk" if coding == b"chunked" else "unknown"), 0
