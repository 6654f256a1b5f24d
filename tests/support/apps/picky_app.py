"""Responds to paths under ``/cart`` with 200, and to all others with 404. SIGUSR1 toggles a 403 for everything."""

import os
import signal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    forbids = False

    def do_GET(self) -> None:
        self.send_response(403 if self.forbids else 200 if self.path.startswith("/cart") else 404)
        self.send_header("Content-Length", "0")
        self.end_headers()


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, lambda *_: setattr(Handler, "forbids", not Handler.forbids))
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
