"""Charges customers, once for each Idempotency-Key. It is unaware of Lictor."""

import os
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

charges: set[str] = set()


class Payments(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        charges.add(self.headers.get("Idempotency-Key") or str(uuid.uuid4()))
        self.do_GET()

    def do_GET(self) -> None:
        count = str(len(charges)).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(count)))
        self.end_headers()
        self.wfile.write(count)


ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Payments).serve_forever()
