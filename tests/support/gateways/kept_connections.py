"""An external server, and the connections that a gateway keeps to it."""

import asyncio
from contextlib import suppress

import h2.config
import h2.connection
import h2.events

from raftstate.model.proxy.external import ExternalEndpoint, ExternalService
from raftstate.model.proxy.request_tests import RequestTests
from tests.support.gateways.egress import Egress
from tests.support.sidecars.agentless import allow


class Server:
    """An external server that records the ``Host`` of each request."""

    def __init__(self, protocol: str) -> None:
        self.hosts: list[str] = []
        self.status = 200
        self.port = 0
        self.connections = 0
        self.open: set[asyncio.StreamWriter] = set()
        self.drops = False
        """Whether it closes the connection instead of responding."""
        self._serve = self._http1 if protocol == "http" else self._http2

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        self.open.add(writer)
        try:
            await self._serve(reader, writer)
        finally:
            self.open.discard(writer)
            writer.close()

    async def _http1(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError):
            while True:
                lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().splitlines()
                self.hosts += [line.removeprefix("host: ") for line in lines if line.startswith("host:")]
                if self.drops:
                    return
                writer.write(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % self.status)

    async def _http2(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="ascii"))
        peer.initiate_connection()
        while data := await reader.read(65536):
            for event in peer.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    self.hosts.append(dict(event.headers)[":authority"])
                    if self.drops:
                        return
                    peer.send_headers(event.stream_id, [(":status", str(self.status))], end_stream=True)
            writer.write(peer.data_to_send())


class Stage:
    """A gateway, two servers, and one connection of a caller that is relayed to the gateway as it is."""

    def __init__(self, gateway: Egress, protocol: str) -> None:
        self.gateway, self.protocol = gateway, protocol
        self.body = b""
        """The body of a local reply."""
        self.one, self.two = Server(protocol), Server(protocol)
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._h2 = h2.connection.H2Connection()
        self._h2.initiate_connection()

    async def endpoints(self, *places: ExternalEndpoint, tests: tuple[RequestTests, ...] = ()) -> None:
        service = ExternalService("api", self.protocol, places, intentions=(allow("web", "api"),), tests=tests)
        await self.gateway.lead(service, route=self._streams is None)

    async def request(self, header: bytes = b"") -> int:
        """Return the response's status. ``header``: an additional line, for HTTP/1.1."""
        reader, writer = self._streams = self._streams or await self.gateway.caller.dial()
        if self.protocol == "http":
            writer.write(b"GET / HTTP/1.1\r\nHost: caller\r\n%b\r\n" % header)
            status = int((await reader.readuntil(b"\r\n\r\n")).split()[1])
            self.body = await reader.readline() if status == 503 else b""
            return status
        headers = [(":method", "GET"), (":scheme", "http"), (":authority", "caller"), (":path", "/")]
        self._h2.send_headers(self._h2.get_next_available_stream_id(), headers, end_stream=True)
        while True:
            writer.write(self._h2.data_to_send())
            data = await reader.read(65536)
            assert data
            for event in self._h2.receive_data(data):
                if isinstance(event, h2.events.ResponseReceived):
                    status = int(dict(event.headers)[b":status"])
                elif isinstance(event, h2.events.DataReceived):
                    self.body += event.data
                elif isinstance(event, h2.events.StreamEnded):
                    return status

    async def new_caller(self) -> None:
        """Continue on another connection through the mesh."""
        self.close()
        self._streams = await self.gateway.caller.dial()
        self._h2 = h2.connection.H2Connection()
        self._h2.initiate_connection()

    async def both_endpoints(self) -> None:
        await self.endpoints(
            ExternalEndpoint("one.example", self.one.port), ExternalEndpoint("two.example", self.two.port)
        )

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
