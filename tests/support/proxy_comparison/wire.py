"""The client and the applications of the comparison, for HTTP/1.1, WebSockets, HTTP/2 and gRPC."""

import contextlib
import http.client
import itertools
import random
import re
import socket
import zlib
from collections import defaultdict
from collections.abc import Iterable
from functools import cache, partial
from http.server import BaseHTTPRequestHandler
from typing import Any, NamedTuple

import h2.config
import h2.connection
import h2.events
import h2.exceptions

Headers = tuple[tuple[str, str], ...]
TIMEOUT_S = 15.0
FRAME = b"\x81\x02hi"
_OWN_HEADERS = (
    ":method", ":path", ":scheme", ":status", "connection", "content-length", "date", "te", "transfer-encoding",
    "via", "x-case", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto",
)  # fmt: skip
_CLIENT_CERT = re.compile(r"By=spiffe://[^;,]+;Hash=[0-9a-f]{64};URI=spiffe://[^;,]+/dc/dc1(/svc/\w+)")
_GRPC_STATUSES = {"7": 403, "16": 401, "13": 400, "14": 503, "4": 504}


class Request(NamedTuple):
    caller: str
    upstream: str
    method: str = "GET"
    target: str = "/"
    headers: Headers = (("host", "localhost"),)
    body_size: int = 0
    chunked: bool = False
    http2: bool = False

    def values(self, name: str) -> list[str]:
        return [value for key, value in self.headers if key.lower() == name.lower()]

    def plus(self, name: str, value: str) -> Request:
        return self._replace(headers=(*self.headers, (name, value)))


class Outcome(NamedTuple):
    """What the client got, who received each attempt, and what the first of them saw."""

    status: int
    receivers: tuple[str, ...] = ()
    request_line: str = ""
    request_headers: Headers = ()
    request_checksum: int = 0
    response_headers: Headers = ()
    response_body: bytes = b""


_arrivals: dict[str, list[tuple[str, str, Headers, int]]] = defaultdict(list)
_case_numbers = itertools.count()


@cache
def body_of(size: int) -> bytes:
    return random.Random(0).randbytes(size)


def comparable(headers: Iterable[tuple[str, str]]) -> Headers:
    """Return sorted headers, without `Difference.OWN_HEADERS`, and with repeated ones joined.

    Of a well-formed ``X-Forwarded-Client-Cert``, only the caller remains.
    """
    values = defaultdict(list)
    for written, value in headers:
        name = written.lower().replace(":authority", "host")
        caller = _CLIENT_CERT.fullmatch(value) if name == "x-forwarded-client-cert" else None
        if name not in _OWN_HEADERS:
            values[name].append(caller[1] if caller else value)
    return tuple(sorted((name, ",".join(items)) for name, items in values.items()))


def _h2_connection(*, client: bool) -> Any:
    config = h2.config.H2Configuration(client_side=client, header_encoding="utf-8")
    connection: Any = h2.connection.H2Connection(config)
    connection.encoder.encode = partial(connection.encoder.encode, huffman=False)  # quadratic in a value's length
    connection.initiate_connection()
    return connection


class App(BaseHTTPRequestHandler):
    """Records each request. The header ``x-app`` or ``x-INSTANCE`` is a status, ``hang``, ``close`` or ``early``."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        self.instance: str = self.server.name.decode()  # type: ignore[attr-defined]
        with contextlib.suppress(OSError, ValueError, h2.exceptions.H2Error):
            if self.rfile.peek(3).startswith(b"PRI"):  # type: ignore[attr-defined]
                self._serve_http2()
            else:
                super().handle()

    def _wish(self, headers: Headers) -> str:
        fields = dict(comparable(headers))
        return fields.get(f"x-{self.instance}") or fields.get("x-app", "200")

    def _respond(self, line: str, headers: Headers, body: bytes) -> tuple[int, Headers, bytes]:
        """Record a request, and return the response. The status is 0 if there is none."""
        _arrivals[dict(headers).get("x-case", "")].append(
            (self.instance, line, comparable(headers), zlib.crc32(body))
        )
        wish = self._wish(headers)
        if wish == "close":
            raise ConnectionAbortedError
        status = int({"hang": "0", "early": "401"}.get(wish, wish))
        reply = (("x-from-app", "1"), ("cache-control", "private"), ("set-cookie", "a=1"), ("set-cookie", "b=2"))
        if status == 200 and "upgrade" in dict(comparable(headers)):
            return 101, (*reply, ("connection", "upgrade"), ("upgrade", "websocket")), b""
        if status in (204, 304):
            return status, reply, b""
        return status, (*reply, ("content-length", "5")), b"" if line.startswith("HEAD") else bytes(5)

    def _read_body(self) -> bytes:
        body = bytearray(self.rfile.read(int(self.headers.get("content-length", 0))))
        size = int("transfer-encoding" in self.headers)
        while size:
            size = int(self.rfile.readline(), 16)
            body += self.rfile.read(size + 2)[:-2]
        return bytes(body)

    def do_GET(self) -> None:
        headers = tuple((name, value.encode("latin-1").decode()) for name, value in self.headers.items())
        is_early = self._wish(headers) == "early"
        body = b"" if is_early else self._read_body()
        status, reply, content = self._respond(self.requestline.rpartition(" ")[0], headers, body)
        if status:
            self.wfile.write("\r\n".join([f"HTTP/1.1 {status} -", *map(": ".join, reply), "", ""]).encode() + content)
        if status == 101:
            self.wfile.write(self.rfile.read(len(FRAME)))
        if is_early:
            self._read_body()

    do_HEAD = do_POST = do_PUT = do_DELETE = do_OPTIONS = do_PATCH = do_GET

    def _serve_http2(self) -> None:
        connection = _h2_connection(client=False)
        streams: dict[Any, tuple[Any, bytearray]] = {}
        while data := self.rfile.read1():
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    streams[event.stream_id] = event.headers, bytearray()
                    if self._wish(streams[event.stream_id][0]) == "early":
                        self._reply_http2(connection, event.stream_id, *streams.pop(event.stream_id))
                elif isinstance(event, h2.events.DataReceived):
                    connection.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                    if event.stream_id in streams:
                        streams[event.stream_id][1].extend(event.data)
                elif isinstance(event, h2.events.StreamEnded) and event.stream_id in streams:
                    self._reply_http2(connection, event.stream_id, *streams.pop(event.stream_id))
            self.wfile.write(connection.data_to_send())

    def _reply_http2(self, connection: Any, stream: int, headers: Headers, body: bytearray) -> None:
        fields = dict(headers)
        status, reply, content = self._respond(f"{fields[':method']} {fields[':path']}", headers, bytes(body))
        if not status:
            return
        is_grpc = fields.get("content-type") == "application/grpc" and status == 200
        if is_grpc:
            reply = (*reply, ("content-type", "application/grpc"))
        connection.send_headers(stream, [(":status", str(status)), *reply], end_stream=not content)
        if content:
            connection.send_data(stream, content, end_stream=not is_grpc)
        if is_grpc:
            connection.send_headers(stream, [("grpc-status", "0")], end_stream=True)


def _call_http1(sock: socket.socket, request: Request) -> tuple[int, Headers, bytes]:
    body = body_of(request.body_size)
    if request.chunked:
        request = request.plus("Transfer-Encoding", "chunked")
        body = b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
    lines = [f"{request.method} {request.target} HTTP/1.1", *map(": ".join, request.headers), "", ""]
    with contextlib.suppress(ConnectionError):  # `Difference.EARLY_RESPONSE`
        sock.sendall("\r\n".join(lines).encode() + body)
    with http.client.HTTPResponse(sock, method=request.method) as response:
        response.begin()
        if response.status != 101:
            return response.status, tuple(response.getheaders()), response.read()
        sock.sendall(FRAME)
        return 101, tuple(response.getheaders()), response.fp.read(len(FRAME))


def _call_http2(sock: socket.socket, request: Request) -> tuple[int, Headers, bytes]:
    connection = _h2_connection(client=True)
    body = memoryview(body_of(request.body_size))
    reply: list[Any] = []
    content = b""
    (host,) = request.values("host")
    start = [(":method", request.method), (":scheme", "http"), (":authority", host), (":path", request.target)]
    others = [item for item in request.headers if item[0].lower() != "host"]
    connection.send_headers(1, start + others, end_stream=not body)
    while True:
        while body and (size := min(16384, connection.local_flow_control_window(1))):
            connection.send_data(1, bytes(body[:size]), end_stream=len(body) <= size)
            body = body[size:]
        sock.sendall(connection.data_to_send())
        if not (data := sock.recv(65536)):
            raise ConnectionResetError
        for event in connection.receive_data(data):
            if isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                reply += event.headers
            elif isinstance(event, h2.events.DataReceived):
                content += event.data
            elif isinstance(event, h2.events.StreamEnded):
                return int(dict(reply)[":status"]), tuple(reply), content
            elif isinstance(event, h2.events.StreamReset):
                raise ConnectionResetError


def call(port: int, request: Request) -> Outcome:
    """Send a request on a new connection. The status is 0 if there is no complete response."""
    case = str(next(_case_numbers))
    request = request.plus("x-case", case)
    if request.body_size and not request.chunked:
        request = request.plus("Content-Length", str(request.body_size))
    try:
        with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            status, reply, content = (_call_http2 if request.http2 else _call_http1)(sock, request)
    except OSError, http.client.HTTPException, h2.exceptions.H2Error:
        status, reply, content = 0, (), b""
    seen = _arrivals.pop(case, [])
    outcome = Outcome(status, tuple(item[0] for item in seen), *seen[0][1:]) if seen else Outcome(status)
    if "x-from-app" in dict(reply):
        return outcome._replace(response_headers=comparable(reply), response_body=content)
    return outcome._replace(status=_GRPC_STATUSES.get(dict(reply).get("grpc-status", ""), status))
