"""Gateway shutdown lets in-flight requests finish, while revoking an intention aborts them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from tests.support.gateways.ingress import PARENTS, Gateway, certificate_for, gateway, https, to_all
from tests.support.gateways.requests import client, shown
from tests.support.gateways.shared_ports import TLS, connected
from tests.support.promises import PATIENCE_S, eventually, promptly
from tests.support.sidecars.agentless import Mesh


class SlowApp:
    """Begins its answer at once, and ends it when it is told to."""

    def __init__(self) -> None:
        self.asked = 0
        self.goes_on = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nfirst")
            self.asked += 1
            await self.goes_on.wait()
            writer.write(b"-last")


@pytest.fixture
async def slow() -> AsyncIterator[tuple[Gateway, SlowApp]]:
    slow = SlowApp()
    async with Mesh() as mesh:
        app = await mesh.app(slow.serve)
        site = await mesh.member("site", "site-1", port=app.port)
        await site.allow("edge")
        async with gateway(mesh, secure=True) as edge:
            routes = {("http-route", "site"): to_all("site")}
            await edge.serve(routes, {"site": site}, https(certificate_for("shop.example")))
            yield edge, slow


@asynccontextmanager
async def accepted(edge: Gateway) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield the gateway's only connection, on which nothing has been sent."""
    async with connected(edge.port) as connection:
        await shown(edge.port, "shop.example")  # connections are accepted in order
        await eventually(lambda: not edge.member.sidecar.roles.ingress.listeners["web"].upstream.connections)
        yield connection


@pytest.mark.external
async def test_a_stopping_gateway_lets_requests_finish_and_accepts_no_more(slow: tuple[Gateway, SlowApp]) -> None:
    edge, app = slow
    calls = [asyncio.create_task(edge.curl("/", version)) for version in ("--http1.1", "--http2")]
    await eventually(lambda: app.asked == 2)
    edge.member.sidecar.start_drain(30)
    async with asyncio.timeout(20):
        while (await edge.curl("/"))[0]:
            pass
    app.goes_on.set()
    assert [await call for call in calls] == [(200, "1.1", "first-last"), (200, "2", "first-last")]


@pytest.mark.parametrize("shares_port", [False, True])
async def test_a_replaced_gateway_serves_a_client_whose_handshake_is_unfinished(
    slow: tuple[Gateway, SlowApp], shares_port: bool
) -> None:
    edge, app = slow
    app.goes_on.set()
    if shares_port:
        listeners = [{"Name": "web", "TLS": TLS}, {"Name": "b", "Hostname": "b.example", "TLS": TLS}]
        services = {one.service: one for one in edge.member.mesh.members}
        routes = {("http-route", "site"): to_all("site")}
        await edge.serve_listeners(listeners, routes, services, {"web": [certificate_for("shop.example")]})
    async with accepted(edge) as (reader, writer):
        draining = asyncio.create_task(edge.member.sidecar.drain(PATIENCE_S, replaced=True))
        await eventually(lambda: edge.member.sidecar.draining)
        await writer.start_tls(client(), server_hostname="shop.example")
        writer.write(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
        assert (await reader.read()).endswith(b"first-last")
    async with promptly():
        await draining


async def test_a_stopping_gateway_does_not_wait_for_a_handshake(slow: tuple[Gateway, SlowApp]) -> None:
    edge, _ = slow
    async with accepted(edge), promptly():
        await edge.member.sidecar.drain(PATIENCE_S)


@pytest.mark.external
async def test_deleting_an_intention_aborts_in_flight_requests_within_a_second(slow: tuple[Gateway, SlowApp]) -> None:
    edge, app = slow
    calls = [asyncio.create_task(edge.curl("/", version)) for version in ("--http1.1", "--http2")]
    await eventually(lambda: app.asked == 2)
    (site,) = (one for one in edge.member.mesh.members if one.service == "site")
    await site.allow()
    async with promptly():
        answers = await asyncio.gather(*calls)
    assert not any("last" in body for _, _, body in answers)


async def test_deleting_an_intention_closes_tcp_and_websocket_connections() -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if (await reader.readline()).startswith(b"GET"):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
        while line := await reader.readline():
            writer.write(line)

    upgrade = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
    for protocol, kind, first in (("tcp", "tcp-route", b"\n"), ("http", "http-route", upgrade)):
        async with Mesh() as mesh:
            app = await mesh.app(talk)
            site = await mesh.member("site", "site-1", port=app.port)
            await site.allow("edge")
            async with gateway(mesh) as edge:
                route = to_all("site") if protocol == "http" else {"Parents": PARENTS, "Services": [{"Name": "site"}]}
                await edge.serve({(kind, "site"): route}, {"site": site}, protocol=protocol)
                reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
                writer.write(first + b"live\n")
                await reader.readuntil(b"live\n")
                await site.allow()
                async with promptly():
                    with suppress(ConnectionError):
                        assert await reader.read() == b""
                writer.close()
