"""Raw HTTP/2 calls to a gRPC application behind sidecars."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import h2.config
import h2.connection
import h2.events

from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from tests.support.apps.grpc_echo import GrpcEcho
from tests.support.sidecars.agentless import Member, Mesh

METHODS = Intention(
    source_name="web",
    destination_name="backend",
    permissions=(
        Permission(
            "deny", HTTPMatch(path_exact="/test.Echo/Fail", header=(HeaderMatch(name="x-bad", present=True),))
        ),
        *(
            Permission("allow", HTTPMatch(path_exact=f"/test.Echo/{name}", methods=("POST",)))
            for name in ("Unary", "Down", "Both", "Up", "Fail", "Hang")
        ),
    ),
)


@contextlib.asynccontextmanager
async def setting() -> AsyncIterator[tuple[Member, Member, GrpcEcho, grpc.aio.Channel]]:
    async with GrpcEcho() as service, Mesh() as mesh:
        server = await mesh.member("backend", "backend-1", port=service.port)
        client = await mesh.member("web", "web-1", upstreams=("backend",))
        await server.push(intentions=(METHODS,))
        await client.route("backend", server.endpoint)
        async with grpc.aio.insecure_channel(f"127.0.0.1:{client.ports.upstreams['backend']}") as channel:
            yield client, server, service, channel


class Raw:
    """A minimal HTTP/2 client that can misbehave."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        config = h2.config.H2Configuration(
            header_encoding="utf-8", validate_outbound_headers=False, normalize_outbound_headers=False
        )
        self.conn = h2.connection.H2Connection(config)
        self.conn.initiate_connection()
        self.events: list[h2.events.Event] = []

    def request(
        self, *extra: tuple[str, str], path: str = "/test.Echo/Unary", end: bool = True, method: str = "POST"
    ) -> int:
        stream_id = self.conn.get_next_available_stream_id()
        headers = [(":method", method), (":scheme", "http"), (":authority", "a"), (":path", path), *extra]
        self.conn.send_headers(stream_id, headers, end_stream=end)
        self.writer.write(self.conn.data_to_send())
        return stream_id

    async def next(self, kind: type[Any], stream_id: int | None = None) -> Any:
        while True:
            for event in self.events:
                if isinstance(event, kind) and (stream_id is None or event.stream_id == stream_id):
                    self.events.remove(event)
                    return event
            data = await self.reader.read(65536)
            assert data, f"ended before {kind.__name__}"
            self.events += self.conn.receive_data(data)
            self.writer.write(self.conn.data_to_send())
