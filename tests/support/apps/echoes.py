"""Echo applications for each protocol, and calls to them."""

import http.client
import socket
import socketserver
from collections.abc import Callable

import grpc

from tests.support.apps.grpc_echo import UNARY
from tests.support.apps.threads import QuietHandler
from tests.support.promises import PATIENCE_S

PAYLOAD = bytes(range(256)) * 2048
"""Larger than a stream's initial window, so that flow control is part of every call."""


class TcpEcho(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(self.rfile.read())


class HttpEcho(QuietHandler):
    def do_POST(self) -> None:
        self.answer(200, self.rfile.read(int(self.headers["Content-Length"])))


def call_tcp(port: int) -> bytes:
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection, connection.makefile("rb") as reader:
        connection.sendall(PAYLOAD)
        connection.shutdown(socket.SHUT_WR)
        return reader.read()


def call_http(port: int) -> bytes:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
    try:
        connection.request("POST", "/", PAYLOAD)
        return connection.getresponse().read()
    finally:
        connection.close()


def call_grpc(port: int) -> bytes:
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        return bytes(channel.unary_unary(UNARY)(PAYLOAD, timeout=PATIENCE_S))


CLIENTS: dict[str, Callable[[int], bytes]] = {"tcp": call_tcp, "http": call_http, "grpc": call_grpc}


def echoes(protocol: str, port: int) -> bool:
    try:
        return CLIENTS[protocol](port) == PAYLOAD
    except OSError, http.client.HTTPException, grpc.RpcError:
        return False
