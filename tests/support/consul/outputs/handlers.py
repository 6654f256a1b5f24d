"""Watch handlers that record their input."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tests.support.promises import wait_until


class Handler:
    """A script or a URL. Each run appends its input to a file, which therefore has one line for each."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.command = ["sh", "-c", 'cat >> "$0"', str(file)]
        self._taken = 0
        file.touch()

    def take(self, *texts: str) -> list[str]:
        """Wait for a run whose input contains the texts. Return the inputs since the last call, up to that one."""

        def runs() -> list[str]:
            lines = self.file.read_text().split("\n")[self._taken : -1]
            matches = [all(text in line for text in texts) for line in lines]
            return lines[: matches.index(True) + 1] if any(matches) else []

        found: list[str] = wait_until(runs, what=f"a run of {self.file.name} with {texts}")
        self._taken += len(found)
        return found

    def skip(self) -> None:
        """Ignore the runs so far."""
        self._taken = self.file.read_text().count("\n")


@contextmanager
def http_handlers(directory: Path, requests: dict[str, Any]) -> Iterator[str]:
    """Yield a base URL. ``/NAME`` appends to the file ``NAME``, and puts its method and headers in ``requests``."""

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            headers = {name.lower(): self.headers.get_all(name) for name in self.headers}
            requests[self.path] = {"method": self.command, "headers": headers}
            with (directory / self.path[1:]).open("ab") as file:
                file.write(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

        do_PUT = do_POST

        def log_message(self, format: str, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver, bind_and_activate=False) as server:
        server.request_queue_size = 64
        server.server_bind()
        server.server_activate()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
