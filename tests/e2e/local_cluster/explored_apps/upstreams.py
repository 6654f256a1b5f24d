"""The upstreams of the corpus: an HTTP API, or with the argument ``grpc`` a gRPC service."""

import os
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

orders = set()


class Api(BaseHTTPRequestHandler):
    def do_POST(self):
        orders.add(self.headers.get("Idempotency-Key") or uuid.uuid4())
        self.respond("")

    def do_GET(self):
        self.respond({"/orders": str(len(orders)), "/export": "a\nb\nc\nd\n"}.get(self.path, "5"))

    def respond(self, text):
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *arguments):
        pass


def serve_grpc(address):
    import grpc

    methods = {
        "Add": grpc.unary_unary_rpc_method_handler(lambda order, _: orders.add(order) or b"added"),
        "Count": grpc.unary_unary_rpc_method_handler(lambda *_: b"%d" % len(orders)),
        "List": grpc.unary_stream_rpc_method_handler(lambda *_: iter([b"a", b"b", b"c", b"d"])),
    }
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("shop.Stock", methods)])
    server.add_insecure_port(address)
    server.start()
    server.wait_for_termination()


if sys.argv[1:] == ["grpc"]:
    serve_grpc(f"127.0.0.1:{os.environ['PORT']}")
else:
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Api).serve_forever()
