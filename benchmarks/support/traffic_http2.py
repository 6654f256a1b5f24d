"""An HTTP/2 client for :mod:`benchmarks.support.traffic`, because h2load cannot vary headers between requests.

Header blocks are encoded beforehand as browsers and Go encode them, with Huffman coding and the dynamic table, so the
client needs only a few microseconds per request.
"""

import functools
import selectors
import socket
import ssl
import struct
from urllib.parse import urlsplit

import hpack

from benchmarks.support.traffic import requests

CONNECTIONS, STREAMS = 4, 32
"""Connections, and concurrent streams on each."""
TURN_REQUESTS = 5 * STREAMS
"""For each connection."""

_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_END_STREAM = _ACK = 1
_END_HEADERS = 4
_FRAME = struct.Struct(">IBI")
"""Length and type, flags, stream."""
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DEFAULT_WINDOW, _WINDOW = 65535, 2**31 - 1
_STATUS_200 = 0x88


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return _FRAME.pack(len(payload) << 8 | kind, flags, stream) + payload


@functools.cache
def _encoded(mix: str, scheme: str) -> list[tuple[bytes, bytes]]:
    """Return each request's header block and body. Any entry that a block refers to was added since the first block,
    so the list can be sent in a cycle."""
    encoder, encoded = hpack.Encoder(), []
    for request in requests(mix):
        headers = {name.lower(): value for name, value in request.headers if name != "Connection"}
        if request.body and not request.chunked:
            headers["content-length"] = str(len(request.body))
        pseudo = {":method": request.method, ":scheme": scheme, ":authority": headers.pop("host")}
        encoded.append((encoder.encode([*pseudo.items(), (":path", request.path), *headers.items()]), request.body))
    return encoded


class _Connection:
    """Keeps :data:`STREAMS` requests in flight."""

    def __init__(self, url: str, mix: str) -> None:
        parts = urlsplit(url)
        self._requests = _encoded(mix, parts.scheme)
        self.socket = socket.create_connection((parts.hostname, parts.port), 30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if parts.scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            context.set_alpn_protocols(["h2"])
            self.socket = context.wrap_socket(self.socket)
        self.sent = self.completed = 0
        self._window = _DEFAULT_WINDOW
        self._unread = b""
        more_window = _frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", _WINDOW - _DEFAULT_WINDOW))
        self._output = [_PREFACE, _frame(_SETTINGS, 0, 0, struct.pack(">HI", 2, 0)), more_window]

    def send(self, total: int) -> None:
        """Send pending frames, and new requests until ``total`` have been sent."""
        while self.sent < total and self.sent - self.completed < STREAMS:
            block, body = self._requests[self.sent % len(self._requests)]
            if len(body) > self._window:
                break
            stream = 2 * self.sent + 1
            self._output.append(_frame(_HEADERS, _END_HEADERS | (0 if body else _END_STREAM), stream, block))
            if body:
                self._output.append(_frame(_DATA, _END_STREAM, stream, body))
                self._window -= len(body)
            self.sent += 1
        if self._output:
            self.socket.sendall(b"".join(self._output))
            self._output.clear()

    def receive(self) -> None:
        """Read once. Exits unless every response is a 200."""
        if not (received := self.socket.recv(1 << 18)):
            raise SystemExit("the server closed an HTTP/2 connection")
        data, at = self._unread + received, 0
        while len(data) - at >= _FRAME.size:
            first, flags, stream = _FRAME.unpack_from(data, at)
            kind, start = first & 0xFF, at + _FRAME.size
            if (end := start + (first >> 8)) > len(data):
                break
            if kind in (_DATA, _HEADERS):
                if kind == _HEADERS and _STATUS_200 not in data[start : start + 4]:  # after any table size update
                    raise SystemExit(f"an HTTP/2 response is not a 200: {data[start:end]!r}")
                self.completed += flags & _END_STREAM
            else:
                self._control(kind, flags, stream, data[start:end])
            at = end
        self._unread = data[at:]

    def _control(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == _WINDOW_UPDATE and not stream:
            self._window += int.from_bytes(payload)
        elif kind in (_SETTINGS, _PING) and not flags & _ACK:
            self._output.append(_frame(kind, _ACK, 0, payload if kind == _PING else b""))
        elif kind == _GOAWAY or (kind == _RST_STREAM and int.from_bytes(payload)):
            raise SystemExit(f"the server sent an HTTP/2 frame of type {kind}: {payload!r}")


class Clients:
    """Connections that stay open between turns. An ``http://`` URL means prior knowledge."""

    def __init__(self, url: str, mix: str) -> None:
        self._connections = [_Connection(url, mix) for _ in range(CONNECTIONS)]

    def send(self) -> int:
        """Send a turn's requests, wait for the last response, and return their number."""
        total = self._connections[0].sent + TURN_REQUESTS
        with selectors.DefaultSelector() as selector:
            for connection in self._connections:
                selector.register(connection.socket, selectors.EVENT_READ, connection)
                connection.send(total)
            while any(connection.completed < total for connection in self._connections):
                if not (ready := selector.select(30)):
                    raise SystemExit("an HTTP/2 server sent nothing for 30 s")
                for key, _ in ready:
                    key.data.receive()
                    key.data.send(total)
        return CONNECTIONS * TURN_REQUESTS

    def close(self) -> None:
        for connection in self._connections:
            connection.socket.close()
