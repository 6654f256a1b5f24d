"""A denied caller that has negotiated HTTP, as Envoy does, gets a 403 and never reaches the app."""

import asyncio
from contextlib import ExitStack

from msgspec.structs import replace

from proxy.admission.denied_http import CONNECTIONS_MAX
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh
from tests.support.trust.tls_peers import context


async def test_denied_connections_are_bounded_and_close_once_they_are_allowed() -> None:
    reached = []

    async def app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        reached.append(writer)

    def closed() -> list[int]:
        return [number for number, reader in enumerate(readers) if reader.exception() or reader.at_eof()]

    async with Mesh() as mesh:
        site = await mesh.member("site", "site-1", port=(await mesh.app(app)).port)
        await site.allow("other")
        await site.push(
            self=replace(site.sidecar.config.self, protocol="http", config={"max_inbound_connections": 1})
        )
        tls = context(mesh.ca.leaf("web", "web-1"), mesh.ca.root_pem, alpn=("http/1.1",))
        readers = []
        with ExitStack() as stack:
            for _ in range(CONNECTIONS_MAX + 1):
                reader, writer = await asyncio.open_connection("127.0.0.1", site.endpoint.port, ssl=tls)
                stack.callback(writer.close)
                writer.write(b"HEAD / HTTP/1.1\r\nhost: site\r\n\r\n")
                assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 403")
                readers.append(reader)
            await eventually(closed, equals=[0])
            await site.allow("web")
            await eventually(lambda: len(closed()), equals=len(readers))
        assert not reached
