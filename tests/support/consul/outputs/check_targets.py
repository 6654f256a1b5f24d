"""Servers that record what a health check sends, and respond in a given way."""

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import h2.config
import h2.connection
import h2.events
import h2.exceptions

from tests.support.promises import PATIENCE_S

Message = dict[str, Any]
Handler = Callable[[socket.socket, Callable[[Message], None]], None]
"""Serves one connection. It records each message before it responds."""


class Target:
    """A port on loopback, with the distinct messages that it has received."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.received: list[Message] = []

    def record(self, message: Message) -> None:
        if message not in self.received:
            self.received.append(message)


@contextmanager
def tcp_target(handler: Handler | None, tls: ssl.SSLContext | None = None) -> Iterator[Target]:
    """Without a handler, the port refuses connections. Over TLS, each message names the client's certificate."""

    def serve(connection: socket.socket) -> None:
        assert handler is not None
        connection.settimeout(PATIENCE_S)
        with connection, suppress(OSError, h2.exceptions.H2Error):
            if tls is None:
                handler(connection, target.record)
                return
            with tls.wrap_socket(connection, server_side=True, do_handshake_on_connect=False) as secure:
                _handshake(secure)
                handler(secure, lambda message: target.record(message | _handshake_of(secure)))

    def accept() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        target = Target(listener.getsockname()[1])
        if handler is None:
            yield target
            return
        listener.listen(128)
        threading.Thread(target=accept, daemon=True).start()
        try:
            yield target
        finally:
            listener.shutdown(socket.SHUT_RDWR)


@contextmanager
def udp_target(*, is_open: bool) -> Iterator[Target]:
    """An open port responds to each datagram."""

    def serve() -> None:
        with suppress(OSError):
            while (datagram := sock.recvfrom(4096))[1]:
                target.record({"datagram": datagram[0].decode()})
                sock.sendto(b"ok", datagram[1])

    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        target = Target(sock.getsockname()[1])
        if is_open:
            threading.Thread(target=serve, daemon=True).start()
        else:
            sock.connect(sock.getsockname())  # it keeps the port, but others get an ICMP error
        try:
            yield target
        finally:
            with suppress(OSError):  # it wakes the thread even if the socket is not connected
                sock.shutdown(socket.SHUT_RDWR)


def remember_server_name(connection: Any, name: str | None, context: ssl.SSLContext) -> None:
    """An ``sni_callback``."""
    connection.requested_name = name or ""


def _handshake(connection: ssl.SSLSocket) -> None:
    try:
        connection.do_handshake()
    except ssl.SSLError:
        while socket.socket.recv(connection, 4096):  # with unread data, closing would discard the alert
            pass
        raise


def _handshake_of(connection: ssl.SSLSocket) -> Message:
    certificate: Any = connection.getpeercert()
    return {
        "certificate": certificate["subject"][0][0][1] if certificate else "",
        "server name": getattr(connection, "requested_name", ""),
    }


def accepting(connection: socket.socket, record: Callable[[Message], None]) -> None:
    record({"bytes": connection.recv(4096).decode()})


def http1(*responses: str, keeps_open: bool = False) -> Handler:
    """Send the Nth response for the path ``/N``, and the first for any other. ``PORT`` stands for the port."""

    def handler(connection: socket.socket, record: Callable[[Message], None]) -> None:
        with connection.makefile("rb") as file:
            if not (line := file.readline().decode().strip()):
                return
            headers: dict[str, str] = {}
            while header := file.readline().decode().strip():
                name, _, value = header.partition(": ")
                key = name.lower()
                headers[key] = f"{headers[key]}\n{value}" if key in headers else value
            record(
                {"line": line, "headers": headers, "body": file.read(int(headers.get("content-length", 0))).decode()}
            )
            path = line.split()[1][1:]
            response = responses[int(path) if path.isdigit() else 0]
            connection.sendall(response.replace("PORT", str(connection.getsockname()[1])).encode())
            if keeps_open:
                file.read()

    return handler


def http2(serving_status: int | None = 1, code: int = 0) -> Handler:
    """Acknowledge pings, and respond to gRPC's health requests with a serving status and a status code."""

    def respond(session: h2.connection.H2Connection, stream: int) -> None:
        session.send_headers(stream, [(":status", "200"), ("content-type", "application/grpc")])
        if serving_status is not None:
            session.send_data(stream, bytes([0, 0, 0, 0, 2, 8, serving_status]))
        session.send_headers(stream, [("grpc-status", str(code))], end_stream=True)

    def handler(connection: socket.socket, record: Callable[[Message], None]) -> None:
        session = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="utf-8"))
        session.initiate_connection()
        request: Message = {}
        while data := connection.recv(65536):
            for event in session.receive_data(data):
                if isinstance(event, h2.events.PingReceived) and not request:
                    record({"frame": "PING"})
                elif isinstance(event, h2.events.RequestReceived):
                    request = {"headers": dict(event.headers), "body": ""}
                    if "grpc-timeout" in request["headers"]:
                        request["headers"]["grpc-timeout"] = "TIME"
                elif isinstance(event, h2.events.DataReceived):
                    request["body"] += event.data.hex()
                elif isinstance(event, h2.events.StreamEnded):
                    record(request)
                    respond(session, event.stream_id)
            connection.sendall(session.data_to_send())

    return handler
