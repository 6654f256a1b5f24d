"""Reads the application protocols (ALPN) and the server name (SNI) of a TLS ClientHello, before the handshake. Pure.

These values only select a connection's handler; authorization depends on the handshake.
Source: RFC 8446, sections 4.1.2 and 5.1; RFC 7301, section 3.1; RFC 6066, section 3.
"""

from proxy.errors import ProxyError

HELLO_BYTES_MAX = 4096
"""How many of a connection's first bytes are inspected."""
ALERT_BUSY = bytes((21, 3, 3, 0, 2, 2, 80))
"""An unencrypted fatal alert `internal_error` (RFC 8446, section 6). Lictor's clients treat it as "busy, retry"."""
ALERT_UNRECOGNIZED_NAME = bytes((21, 3, 3, 0, 2, 2, 112))
"""An unencrypted fatal alert `unrecognized_name`."""
ALERT_OTHER_CLUSTER = ALERT_UNRECOGNIZED_NAME
"""Between Lictor's nodes, `unrecognized_name` means that the server is in another cluster."""
MESSAGE_BYTES_MAX, RECORDS_MAX = 16 * 1024, 64
"""The largest ClientHello whose SNI is read, and the most records that it may be split into."""

_HANDSHAKE, _CLIENT_HELLO, _SERVER_NAME, _ALPN = 22, 1, 0, 16
_RECORD_HEADER_BYTES = 5
"""The size of a record header: type, version and length."""


class BadClientHello(ProxyError):
    """A connection does not start with a valid ClientHello."""


class _Truncated(Exception):
    """The data ends too early."""


class _Reader:
    """A reader of TLS's length-prefixed fields."""

    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0

    def number(self, size: int) -> int:
        return int.from_bytes(self.read(size))

    def read(self, size: int) -> bytes:
        chunk = self._data[self._at : self._at + size]
        if len(chunk) < size:
            raise _Truncated
        self._at += size
        return chunk

    def field(self, length_size: int) -> bytes:
        return self.read(self.number(length_size))

    @property
    def has_more(self) -> bool:
        return self._at < len(self._data)


def bytes_needed(data: bytes) -> int:
    """Return how many bytes are needed to read the whole ClientHello.

    It may span several TCP segments: with a post-quantum key, as OpenSSL 3.5 sends it, it is 1.5 KB long.
    """
    if not data.startswith(bytes((_HANDSHAKE,))):
        return 1
    if len(data) < _RECORD_HEADER_BYTES:
        return _RECORD_HEADER_BYTES
    return min(_RECORD_HEADER_BYTES + int.from_bytes(data[3:_RECORD_HEADER_BYTES]), HELLO_BYTES_MAX)


def alpn_offered(data: bytes) -> tuple[str, ...]:
    """Return the protocols that a ClientHello offers; none if the data is not a complete ClientHello."""
    try:
        record = _Reader(data)
        if record.number(1) != _HANDSHAKE:
            return ()
        record.read(2)
        handshake = _Reader(record.field(2))
        if handshake.number(1) != _CLIENT_HELLO:
            return ()
        body = _extension(handshake.field(3), _ALPN)
        return _protocol_names(body) if body else ()
    except _Truncated:
        return ()


def server_name(data: bytes) -> str | None:
    """Return the SNI of the ClientHello at the start of ``data``, in lower case and without a trailing dot.

    The result is empty if the client sent no SNI, and None if more data is needed. Raises :class:`BadClientHello`.
    """
    hello = _reassembled(data)
    if hello is None:
        return None
    try:
        body = _extension(hello, _SERVER_NAME)
        if not body:
            return ""
        names = _Reader(_Reader(body).field(2))
        names.read(1)  # the type; only host_name is defined
        name = names.field(2)
    except _Truncated:
        raise BadClientHello("its ClientHello is malformed") from None
    if len(name) > 255 or not name.isascii():
        raise BadClientHello("its SNI is not a hostname")
    return name.decode().lower().rstrip(".")


def _reassembled(data: bytes) -> bytes | None:
    """Return the body of the ClientHello, which may span several records; None if more data is needed."""
    records, message = _Reader(data), b""
    try:
        for _ in range(RECORDS_MAX):
            if records.number(1) != _HANDSHAKE:
                raise BadClientHello("the client did not start a TLS handshake")
            records.read(2)
            if (length := records.number(2)) > MESSAGE_BYTES_MAX:
                break
            message += records.read(length)
            if len(message) >= 4:
                size = 4 + int.from_bytes(message[1:4])
                if message[0] != _CLIENT_HELLO or size > MESSAGE_BYTES_MAX:
                    break
                if len(message) >= size:
                    return message[4:size]
    except _Truncated:
        return None
    raise BadClientHello("its ClientHello is malformed or too large")


def _extension(body: bytes, wanted: int) -> bytes:
    """Return an extension of a ClientHello; empty if it is absent."""
    hello = _Reader(body)
    hello.read(2 + 32)
    for length_size in (1, 2, 1):  # session id, cipher suites, compression methods
        hello.field(length_size)
    extensions = _Reader(hello.field(2) if hello.has_more else b"")
    while extensions.has_more:
        kind, content = extensions.number(2), extensions.field(2)
        if kind == wanted:
            return content
    return b""


def _protocol_names(body: bytes) -> tuple[str, ...]:
    reader, names = _Reader(_Reader(body).field(2)), []
    while reader.has_more:
        names.append(reader.field(1).decode("ascii", "replace"))
    return tuple(names)
