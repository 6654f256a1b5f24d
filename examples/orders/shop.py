"""Charges for each order, and retries if that fails. It has a bug, which fix.patch corrects."""

import os
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import Request, urlopen

CHARGES = f"http://{os.environ['PAYMENTS_ADDR']}/charges"


def charge(order: str) -> bool:
    request = Request(CHARGES, method="POST")
    for _ in range(3):
        try:
            with urlopen(request, timeout=10):
                return True
        except OSError as error:
            print(f"charging order {order} failed: {error}")
    return False


class Shop(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.send_response(200 if charge(str(uuid.uuid4())) else 502)
        self.end_headers()


ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Shop).serve_forever()
