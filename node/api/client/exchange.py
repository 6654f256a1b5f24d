"""One blocking HTTP/1.1 request and its response, on a connected socket.

httptools parses the response. `http.client` is not used, because importing it takes a third of a command's time.
"""

from __future__ import annotations

import re
import socket
from collections import deque
from collections.abc import Iterable, Iterator, Mapping

import httptools

READ_BYTES = 256 * 1024
HEAD_BYTES_MAX = 1024 * 1024
_TARGET = re.compile(r"[!-~]+")


class HttpError(ConnectionError):
    """A message is malformed or incomplete."""


class Headers(Mapping[str, str]):
    """The first value of each header, by its name in any case."""

    def __init__(self, fields: Iterable[tuple[str, str]] = ()) -> None:
        self._values: dict[str, list[str]] = {}
        for name, value in fields:
            self._values.setdefault(name.lower(), []).append(value)

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower()][0]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def get_all(self, name: str) -> list[str]:
        """Return all values of a header."""
        return self._values.get(name.lower(), [])


def send_request(
    sock: socket.socket, method: str, target: str, headers: Mapping[str, str], body: bytes | Iterator[bytes] | None
) -> None:
    """Send a request; an iterator's blocks are sent as chunks. Raises OSError."""
    if isinstance(body, Iterator):
        sock.sendall(_head(method, target, {**headers, "Transfer-Encoding": "chunked"}))
        _send_chunks(sock, body)
        return
    content = body or b""
    if method != "GET":
        headers = {**headers, "Content-Length": str(len(content))}
    sock.sendall(_head(method, target, headers) + content)


def _head(method: str, target: str, headers: Mapping[str, str]) -> bytes:
    if not _TARGET.fullmatch(target):
        raise HttpError("the URL contains a space or another character that is not allowed")
    lines = [f"{method} {target} HTTP/1.1"]
    for name, value in headers.items():
        if not value.isprintable():
            raise HttpError(f"the header {name} contains a control character")
        lines.append(f"{name}: {value}")
    return "\r\n".join([*lines, "", ""]).encode("latin-1")


def _send_chunks(sock: socket.socket, blocks: Iterator[bytes]) -> None:
    for chunk in _chunks(blocks):
        try:
            sock.sendall(chunk)
        except TimeoutError:
            raise
        except OSError:
            return  # the agent may have rejected the upload and closed the connection; its response has the reason


def _chunks(blocks: Iterator[bytes]) -> Iterator[bytes]:
    for block in filter(None, blocks):
        yield b"%x\r\n%b\r\n" % (len(block), block)
    yield b"0\r\n\r\n"


class ResponseStream:
    """A response whose head has arrived. Creating and reading it block, and raise OSError."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.status = 0
        self.headers = Headers()
        self._fields: list[tuple[str, str]] = []
        self._blocks: deque[bytes] = deque()
        self._is_complete = False
        self.is_reusable = False
        """Whether the response has been received, and the connection can carry another request."""
        self._parser = httptools.HttpResponseParser(self)
        head_bytes = 0
        while not self.status:
            if head_bytes > HEAD_BYTES_MAX:
                raise HttpError("the response's headers are too large")
            head_bytes += self._receive()

    def blocks(self) -> Iterator[bytes]:
        """Yield the body as it arrives."""
        while self._blocks or not self._is_complete:
            if self._blocks:
                yield self._blocks.popleft()
            else:
                self._receive()

    def read(self) -> bytes:
        """Return the whole body."""
        return b"".join(self.blocks())

    def _receive(self) -> int:
        data = self.sock.recv(READ_BYTES)
        if not data:
            self._on_eof()
            return 0
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.is_reusable = False
            if not self._is_complete:
                raise HttpError(f"the response is not valid HTTP: {error}") from None
        return len(data)

    def _on_eof(self) -> None:
        if not self.status:
            raise HttpError("the connection was closed without a response")
        if "Content-Length" in self.headers or "Transfer-Encoding" in self.headers:
            raise HttpError("the connection was closed before the end of the response")
        self._is_complete = True

    # The parser's callbacks

    def on_message_begin(self) -> None:
        self.is_reusable = False

    def on_header(self, name: bytes, value: bytes) -> None:
        self._fields.append((name.decode("latin-1"), value.decode("latin-1")))

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        if status >= 200 and not self.status:  # interim responses are skipped, as is anything after the final one
            self.status = status
            self.headers = Headers(self._fields)
        self._fields.clear()

    def on_body(self, block: bytes) -> None:
        if self.status and not self._is_complete:
            self._blocks.append(block)

    def on_message_complete(self) -> None:
        self.is_reusable = bool(self.status) and not self._is_complete and self._parser.should_keep_alive()
        self._is_complete = bool(self.status)
