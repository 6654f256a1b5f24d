"""A backend whose slow requests use a database, and its client. Runs as a script, with only the standard library.

``serve VERSION PORT DATABASE``: ``POST /SECONDS`` connects to the database, which is an HTTP server, and sends its
response's head. After the delay it queries that connection and a new one, and responds with its version.
``load ADDRESS SECONDS``: starts four such requests a second, and prints the result of each.
"""

import os
import sys
import threading
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TIMEOUT_S = 60.0
REQUESTS_MAX = 1000


def serve(version: str, port: str, database: str) -> None:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            connections = [HTTPConnection(database, timeout=TIMEOUT_S) for _ in range(2)]
            connections[0].connect()
            self.send_response(200)
            self.send_header("Content-Length", str(len(version)))
            self.end_headers()
            time.sleep(float(self.path[1:] or 0))
            for connection in connections:
                with closing(connection):
                    connection.request("GET", "/")
                    assert connection.getresponse().status == 200
            self.wfile.write(version.encode())

        do_GET = do_POST

    ThreadingHTTPServer(("", int(port)), Handler).serve_forever()


def load(address: str, seconds: str) -> None:
    def post() -> None:
        with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
            try:
                connection.request("POST", f"/{seconds}")
                result = connection.getresponse().read().decode().strip()
            except (OSError, HTTPException) as error:
                result = repr(error)
        os.write(1, f"{result}\n".encode())

    for _ in range(REQUESTS_MAX):
        threading.Thread(target=post).start()
        time.sleep(0.25)


if __name__ == "__main__":
    {"serve": serve, "load": load}[sys.argv[1]](*sys.argv[2:])
