"""The xDS server starts on the first connection, and bytes are relayed intact in both directions."""

import asyncio
import contextlib
import ssl
import sys
from collections.abc import AsyncIterator

import pytest

from node.api.envoy.lazy_listener import LazyXdsListener
from node.errors import NodeError
from node.security.tls.api_tls import ApiTls
from node.security.tls.https import TlsSettings
from node.security.tls.pem_files import KeyPair
from tests.support.sidecars.agentless import hang_up
from tests.support.timing.both_loops import both_loops
from tests.support.trust.certs import TestCA


class Echo:
    """Greets, then sends back what comes until it ends."""

    def __init__(self, made: list[Echo]) -> None:
        made.append(self)
        self.stopped = False
        self._server: asyncio.Server | None = None

    async def start(self, address: str, port: int) -> int:
        self._server = await asyncio.start_server(self._serve, address, port)
        bound: int = self._server.sockets[0].getsockname()[1]
        return bound

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            writer.write(b"hello ")
            while data := await reader.read(65536):
                writer.write(data)
                await writer.drain()
        await hang_up(writer)

    async def stop(self) -> None:
        self.stopped = True
        assert self._server is not None
        self._server.close()


@contextlib.asynccontextmanager
async def listening(made: list[Echo]) -> AsyncIterator[tuple[LazyXdsListener, int]]:
    async def make() -> Echo:
        await asyncio.sleep(0.01)
        return Echo(made)

    opened = LazyXdsListener(make)
    port = await opened.start("127.0.0.1", 0)
    try:
        yield opened, port
    finally:
        await opened.stop()


async def test_tls_connections_are_relayed_the_same_way() -> None:
    ca, made = TestCA(), list[Echo]()
    leaf = ca.leaf("agent", "agent-1")
    settings = TlsSettings("1.2", KeyPair(leaf.cert_pem.encode(), leaf.private_key_pem.encode()), b"")
    client = ssl.create_default_context(cadata=ca.root_pem)
    client.check_hostname = False
    async with listening(made) as (opened, plain), asyncio.timeout(20):
        port = await opened.start("127.0.0.1", 0, ApiTls(settings, opened.transports))
        data = b"abc" * 100_000
        for number, tls in ((port, client), (plain, None), (port, client)):
            reader, writer = await asyncio.open_connection("127.0.0.1", number, ssl=tls)
            writer.write(data)
            assert await reader.readexactly(6 + len(data)) == b"hello " + data
            await hang_up(writer)
        while opened.channels:  # noqa: ASYNC110 - their ends are noticed on later turns
            await asyncio.sleep(0.01)
    assert len(made) == 1


@both_loops
async def test_the_first_connections_start_one_server_and_are_fully_served() -> None:
    made: list[Echo] = []
    async with listening(made) as (_, port), asyncio.timeout(20):
        assert made == []

        async def visit(data: bytes) -> bytes:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(data)
            writer.write_eof()
            said = await reader.read(-1)
            await hang_up(writer)
            return said

        large = bytes(range(256)) * 4096
        assert await asyncio.gather(*(visit(b"%d" % n) for n in range(8)), visit(large)) == [
            *(b"hello %d" % n for n in range(8)),
            b"hello " + large,
        ]
        assert len(made) == 1
    assert made[0].stopped


@both_loops
async def test_stopping_closes_the_connections() -> None:
    async with listening([]) as (opened, port), asyncio.timeout(20):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"PRI ")
        assert await reader.readexactly(6) == b"hello "
        await opened.stop()
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
        await hang_up(writer)
        assert not opened.channels


async def test_a_failed_server_start_drops_the_connection_and_the_next_one_retries() -> None:
    tries: list[int] = []

    async def make() -> Echo:
        tries.append(len(tries))
        raise NodeError("no such luck")

    opened = LazyXdsListener(make)
    port = await opened.start("127.0.0.1", 0)
    async with asyncio.timeout(20):
        for _ in range(2):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"PRI ")
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
            await hang_up(writer)
    await opened.stop()
    assert tries == [0, 1]


async def test_a_node_does_not_import_grpc_until_an_envoy_connects() -> None:
    code = "import sys; from node.processes.startup import main, host_services; sys.exit('grpc' in sys.modules)"
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", code)
    assert await process.wait() == 0


@both_loops
async def test_excess_connections_do_not_flood_the_log(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("node.api.envoy.lazy_listener.CONNECTIONS_MAX", 0)
    async with listening([]) as (_, port), asyncio.timeout(20):
        for _ in range(5):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
            await hang_up(writer)
    assert caplog.text.count(": the limit of") == 1
