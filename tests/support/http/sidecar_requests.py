"""Requests through agentless sidecars, and an application that loses them."""

import asyncio

import h2.config
import h2.connection
import h2.events

from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import Member, hang_up


async def get(client: Member, target: str, method: str = "GET") -> int:
    """Return the status of a request on a connection of its own."""
    reader, writer = await client.dial()
    writer.write(f"{method} {target} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n".encode())
    async with asyncio.timeout(PATIENCE_S):
        line = await reader.readline()
    await hang_up(writer)
    return int(line.split()[1])


class Backend:
    """An app that responds to every request but those for ``/hang``."""

    def __init__(self) -> None:
        self.hung = asyncio.Event()

    async def http(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            if b" /hang " in data:
                self.hung.set()
            else:
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    async def http2(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        connection.initiate_connection()
        while data := await reader.read(65536):
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    if (b":path", b"/hang") in event.headers:
                        self.hung.set()
                    else:
                        connection.send_headers(event.stream_id, [(":status", "200")], end_stream=True)
            writer.write(connection.data_to_send())


async def request(client: Member, version: str, method: str = "GET", path: str = "/") -> int:
    """Send a request and return its status."""
    reader, writer = await client.dial()
    try:
        if version == "http":
            writer.write(f"{method} {path} HTTP/1.1\r\nHost: backend\r\n\r\n".encode())
            return int((await reader.readline()).split()[1])
        connection = h2.connection.H2Connection()
        connection.initiate_connection()
        head = [(":method", method), (":path", path), (":scheme", "http"), (":authority", "backend")]
        connection.send_headers(1, head, end_stream=True)
        while True:
            writer.write(connection.data_to_send())
            data = await reader.read(65536)
            assert data
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.ResponseReceived):
                    return int(dict(event.headers)[b":status"])
    finally:
        await hang_up(writer)
