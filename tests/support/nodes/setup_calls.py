"""An application, and calls to it, for tests of `lictor setup`."""

import socket
import socketserver
from contextlib import closing, suppress

from tests.support.nodes.set_up_hosts import SetUpHost
from tests.support.promises import PATIENCE_S


class Echo(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with suppress(ConnectionError):
            while data := self.request.recv(64):
                self.request.sendall(data)


def echoes(connection: socket.socket) -> bool:
    try:
        connection.sendall(b"ping")
        return connection.recv(64) == b"ping"
    except OSError:
        return False


def call(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S)


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def is_allowed(port: int) -> bool:
    try:
        with closing(call(port)) as connection:
            return echoes(connection)
    except ConnectionResetError:  # a denial can arrive before connect() returns
        return False


def resolves(host: SetUpHost, name: str) -> bool:
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(1.0)
        client.sendto(b"\0\1\1\0\0\1" + bytes(6) + labels + b"\0\0\1\0\1", ("127.0.0.1", host.dns_port))
        try:
            return client.recv(512)[6:8] != b"\0\0"
        except TimeoutError:  # the agent is still starting
            return False
