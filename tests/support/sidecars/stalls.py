"""Paths and sessions that stop delivering packets."""

import asyncio

from raftstate.model.proxy.sidecar import Endpoint
from tests.support.sidecars.agentless import Member, hang_up


class Path:
    """A TCP relay to a sidecar that can hold back all data, like a firewall or a frozen gateway."""

    def __init__(self, server: Member) -> None:
        self._server = server
        self.passing = asyncio.Event()
        self.passing.set()
        self.connections = 0
        self.first_passing = 0
        """Connections with a lower number are held back forever, as by a NAT that has lost their state."""
        self.endpoint: Endpoint

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        number, self.connections = self.connections, self.connections + 1

        async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            while data := await source.read(65536):
                await self.passing.wait()
                if number >= self.first_passing:
                    sink.write(data)
            sink.close()

        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._server.ports.public_port)
        try:
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer), return_exceptions=True)
        finally:
            await hang_up(far_writer)
