"""One blocking HTTP/1.1 request and its response, on a connected socket.

`http.client` is not used, because importing it takes a third of a command's time.
"""

import re
import socket
from collections.abc import Iterator, Mapping

from proxy.http_client.agent_messages import HttpError, ResponseParser, request_head

READ_BYTES = 256 * 1024
HEAD_BYTES_MAX = 1024 * 1024
_TARGET = re.compile(r"[!-~]+")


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
    return request_head(method, target, headers).encode("latin-1")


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


class ResponseStream(ResponseParser):
    """A response whose head has arrived. Creating and reading it block, and raise OSError."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(HEAD_BYTES_MAX)
        self.sock = sock
        while not self.status:
            self._receive()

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

    def _receive(self) -> None:
        self.feed(self.sock.recv(READ_BYTES))
