"""Small test apps, each running in its own thread."""

import socketserver
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

THREAD_ENDS_S = 10.0


class QuietHandler(BaseHTTPRequestHandler):
    """An HTTP/1.1 handler that logs nothing to stderr."""

    protocol_version = "HTTP/1.1"
    wbufsize = 1 << 16  # head and body in one piece, or each answer waits for a delayed ACK

    def answer(self, status: int, body: bytes, content_type: str = "text/plain") -> None:
        """Send a complete response."""
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Suppress request logging."""


@contextmanager
def serving(server: socketserver.TCPServer, name: str = "") -> Iterator[int]:
    """Run a server and yield its port. Handlers can read `name` as an attribute of the server."""
    server.name = name.encode()  # type: ignore[attr-defined]
    server.daemon_threads = True  # type: ignore[attr-defined]
    server.block_on_close = False  # type: ignore[attr-defined]
    thread = threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True)
    thread.start()
    try:
        yield server.server_address[1]
    finally:
        server.shutdown()
        server.server_close()
        thread.join(THREAD_ENDS_S)


def serving_http(handler: type[BaseHTTPRequestHandler]) -> AbstractContextManager[int]:
    """Serve HTTP with a handler on an ephemeral port."""
    return serving(ThreadingHTTPServer(("127.0.0.1", 0), handler))
