"""A fake agent: an HTTP server whose responses the test controls."""

import http.server
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from node.api.client.client import REQUEST_ID_HEADER, VERSION_PATH

Reply = tuple[int, bytes] | tuple[int, bytes, dict[str, str]]
"""Status, body and headers of an answer."""
LICTOR_VERSION: Reply = (200, b'{"SHA": "lictor"}')
ENFORCEMENT_PATH = "/v1/connect/enforcement"
ENFORCED: Reply = (200, b'{"Verdict": "enforced", "Enforced": 2, "Problems": [], "Index": 1}')
"""The reply to a command that has narrowed access, and waits for the proxies."""


class Server(http.server.ThreadingHTTPServer):
    """An HTTP server that does not log client disconnects, which would appear in a later test's output."""

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class FakeAgent:
    """Responds to each request from a script, and records the requests."""

    def __init__(self, script: Callable[[int, str], Reply | None]) -> None:
        self.script = script
        self.requests: list[tuple[str, str, str]] = []
        """(method, path, request id) in order."""
        self.bodies: list[bytes] = []
        self.address = ""


@contextmanager
def agent(script: Callable[[int, str], Reply | None], version: Reply | None = None) -> Iterator[FakeAgent]:
    """Run a fake agent. A reply of None closes the connection without a response.

    If ``version`` is given, it is the reply to requests for the agent's version, which are then not recorded.
    """
    fake = FakeAgent(script)

    class Handler(http.server.BaseHTTPRequestHandler):
        def _answer(self) -> None:
            reply = version
            if self.path.startswith("/v1/history?operation="):  # the hint for undo must tolerate any response
                reply = (200, b"<html>")
            elif reply is None or self.path != VERSION_PATH:
                fake.bodies.append(self.rfile.read(int(self.headers.get("Content-Length") or 0)))
                fake.requests.append((self.command, self.path, self.headers.get(REQUEST_ID_HEADER, "")))
                reply = fake.script(len(fake.requests), self.path)
            if reply is None:
                self.connection.shutdown(socket.SHUT_RDWR)
                self.close_connection = True
                return
            self.send_response(reply[0])
            self.send_header("Content-Length", str(len(reply[1])))
            for name, value in (reply[2] if len(reply) == 3 else {}).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(reply[1])

        do_GET = do_PUT = do_POST = do_DELETE = _answer

        def log_message(self, format: str, *args: object) -> None:
            """Keep the test's output clean."""

    server = Server(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    fake.address = f"127.0.0.1:{server.server_port}"
    try:
        yield fake
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
