"""Reads the application protocols (ALPN) that a TLS ClientHello offers, before the handshake. Pure.

They only select the queue in which a connection waits for its handshake; authorization depends on its certificate.
Source: RFC 8446, sections 4.1.2 and 5.1; RFC 7301, section 3.1.
"""

from __future__ import annotations

HELLO_BYTES_MAX = 4096
"""Bytes of a connection's first data that are read."""
ALERT_BUSY = bytes((21, 3, 3, 0, 2, 2, 80))
"""An unencrypted fatal alert `internal_error` (RFC 8446, section 6). Lictor's clients treat it as "busy, retry"."""
ALERT_OTHER_CLUSTER = bytes((21, 3, 3, 0, 2, 2, 112))
"""An unencrypted fatal alert `unrecognized_name`.

To Lictor's nodes, it means that the server is in another cluster.
"""

_HANDSHAKE, _CLIENT_HELLO, _ALPN = 22, 1, 16
_HEAD_BYTES = 5
"""The size of a record header: type, version and length."""


class _Cut(Exception):
    """The data ends too early."""


class _Bytes:
    """A reader of TLS's length-prefixed fields."""

    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0

    def number(self, size: int) -> int:
        return int.from_bytes(self.take(size))

    def take(self, size: int) -> bytes:
        taken = self._data[self._at : self._at + size]
        if len(taken) < size:
            raise _Cut
        self._at += size
        return taken

    def field(self, length_size: int) -> bytes:
        return self.take(self.number(length_size))

    @property
    def left(self) -> bool:
        return self._at < len(self._data)


def bytes_wanted(data: bytes) -> int:
    """Return how many bytes are needed to read the whole ClientHello.

    It may span several TCP segments: with a post-quantum key, as OpenSSL 3.5 sends it, it is 1.5 KB long.
    """
    if not data.startswith(bytes((_HANDSHAKE,))):
        return 1
    if len(data) < _HEAD_BYTES:
        return _HEAD_BYTES
    return min(_HEAD_BYTES + int.from_bytes(data[3:_HEAD_BYTES]), HELLO_BYTES_MAX)


def alpn_offered(data: bytes) -> tuple[str, ...]:
    """Return the protocols that a ClientHello offers; none if the data is not a complete ClientHello."""
    try:
        record = _Bytes(data)
        if record.number(1) != _HANDSHAKE:
            return ()
        record.take(2)
        handshake = _Bytes(record.field(2))
        if handshake.number(1) != _CLIENT_HELLO:
            return ()
        hello = _Bytes(handshake.field(3))
        hello.take(2 + 32)
        for length_size in (1, 2, 1):  # session id, cipher suites, compression methods
            hello.field(length_size)
        extensions = _Bytes(hello.field(2))
        while extensions.left:
            kind, body = extensions.number(2), extensions.field(2)
            if kind == _ALPN:
                return _names(body)
    except _Cut:
        pass
    return ()


def _names(body: bytes) -> tuple[str, ...]:
    listed, names = _Bytes(_Bytes(body).field(2)), []
    while listed.left:
        names.append(listed.field(1).decode("ascii", "replace"))
    return tuple(names)
