"""Encodes a request to an agent and parses its response, without I/O. Commands and sidecars share it."""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import override

import httptools


class HttpError(ConnectionError):
    """A message is malformed or incomplete."""


class Headers(Mapping[str, str]):
    """The first value of each header, by its name in any case."""

    def __init__(self, fields: Iterable[tuple[str, str]] = ()) -> None:
        self._values: dict[str, list[str]] = {}
        for name, value in fields:
            self._values.setdefault(name.lower(), []).append(value)

    @override
    def __getitem__(self, name: str) -> str:
        return self._values[name.lower()][0]

    @override
    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    @override
    def __len__(self) -> int:
        return len(self._values)

    def get_all(self, name: str) -> list[str]:
        """Return all values of a header."""
        return self._values.get(name.lower(), [])


def request_head(method: str, target: str, headers: Mapping[str, str]) -> str:
    """Return the head of an HTTP/1.1 request. Raises HttpError."""
    if not target.isprintable():
        raise HttpError("the address contains a control character")
    lines = [f"{method} {target} HTTP/1.1"]
    for name, value in headers.items():
        if not (name + value).isprintable():
            raise HttpError(f"the header {name} contains a control character")
        lines.append(f"{name}: {value}")
    return "\r\n".join([*lines, "", ""])


class ResponseParser:
    """One response. A subclass reads from its connection, and takes the body from `_blocks`."""

    def __init__(self, head_bytes_max: int) -> None:
        self.status = 0
        """0 until the head has arrived."""
        self.headers = Headers()
        self.is_reusable = False
        """Whether the response has been received, and the connection can carry another request."""
        self._head_bytes_left = head_bytes_max
        self._fields: list[tuple[str, str]] = []
        self._blocks: deque[bytes] = deque()
        self._is_complete = False
        self._parser = httptools.HttpResponseParser(self)

    def feed(self, data: bytes) -> None:
        """Parse what has arrived. No data means that the connection is closed. Raises HttpError."""
        if not data:
            self._on_eof()
            return
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.is_reusable = False
            if not self._is_complete:
                raise HttpError(f"the response is not valid HTTP: {error}") from None
        self._head_bytes_left -= len(data)
        if not self.status and self._head_bytes_left < 0:
            raise HttpError("the response's headers are too large")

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
