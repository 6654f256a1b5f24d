"""An application for pods. It responds with its pod's name, and has health endpoints that files in /tmp control.

While ``/tmp/http``, ``/tmp/tcp`` or ``/tmp/grpc`` exists, that kind of probe must fail. Only ``app.py all`` serves
the last two. On SIGTERM it stops listening after a moment, and finishes its requests.
"""

import os
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

HTTP_PORT, TCP_PORT, GRPC_PORT, SECOND_PORT = 8080, 8081, 8082, 8083
STOP_DELAY_S = 2.0
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        is_failing = self.path == "/health" and (os.path.exists("/tmp/http") or self.headers["X-Probe"] != "$(KEPT)")
        body = f"{socket.gethostname()}:{self.connection.getsockname()[1]}".encode()
        self.send_response(500 if is_failing else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    daemon_threads = False
    request_queue_size = 128


def listen_while_healthy() -> None:
    while True:
        with socket.create_server(("", TCP_PORT)) as listener:
            listener.settimeout(0.1)
            while not os.path.exists("/tmp/tcp"):
                try:
                    listener.accept()[0].close()
                except OSError:
                    continue
        while os.path.exists("/tmp/tcp"):
            time.sleep(0.1)


def serve_grpc() -> None:
    import grpc

    check = grpc.unary_unary_rpc_method_handler(lambda *_: NOT_SERVING if os.path.exists("/tmp/grpc") else SERVING)
    handler = grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": check})
    server = grpc.server(ThreadPoolExecutor(2), [handler])
    server.add_insecure_port(f"0.0.0.0:{GRPC_PORT}")
    server.start()
    server.wait_for_termination()


if __name__ == "__main__":
    others = (listen_while_healthy, serve_grpc, Server(("", SECOND_PORT), Handler).serve_forever)
    for work in others if sys.argv[1:] == ["all"] else ():
        threading.Thread(target=work, daemon=True).start()
    with Server(("", HTTP_PORT), Handler) as server:
        signal.signal(signal.SIGTERM, lambda *_: threading.Timer(STOP_DELAY_S, server.shutdown).start())
        server.serve_forever()
