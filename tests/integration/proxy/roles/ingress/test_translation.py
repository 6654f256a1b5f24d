"""Informational responses, trailers and requests without an equivalent, between HTTP/1.1 and HTTP/2."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import h2.config
import h2.connection
import h2.events
import msgspec
import pytest

from tests.support.gateways.ingress import Gateway, gateway, to_all
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import Mesh

App = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
HINT = b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n"


@asynccontextmanager
async def in_front_of(app: App, protocol: str) -> AsyncIterator[Gateway]:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await app(reader, writer)
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server, Mesh() as mesh:
        shop = await mesh.member("shop", "shop-1", port=server.sockets[0].getsockname()[1])
        await shop.allow("edge")
        assert shop.sidecar.config.self is not None
        await shop.push(self=msgspec.structs.replace(shop.sidecar.config.self, protocol=protocol))
        async with gateway(mesh) as edge:
            entries = {("http-route", "shop"): to_all("shop"), ("service-defaults", "shop"): {"Protocol": protocol}}
            await edge.serve(entries, {"shop": shop})
            yield edge


def http1_app(response: bytes) -> App:
    async def app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(response)

    return app


async def http2_app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Sends hints for ``/hints``, and returns a request's trailers as its own."""
    link = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    link.initiate_connection()
    head: dict[bytes, bytes] = {}
    trailers: list[tuple[bytes, bytes]] = []
    while data := await reader.read(65536):
        for event in link.receive_data(data):
            if isinstance(event, h2.events.RequestReceived):
                head = dict(event.headers)
                if b"expect" in head:
                    link.send_headers(event.stream_id, [(":status", "100")])
                if head[b":path"] == b"/hints":
                    link.send_headers(event.stream_id, [(":status", "103"), ("link", "</a.css>")])
            elif isinstance(event, h2.events.TrailersReceived):
                trailers = list(event.headers)
            elif isinstance(event, h2.events.StreamEnded):
                declared = [("content-length", "5"), ("trailer", "x-sum")] if trailers else []
                link.send_headers(event.stream_id, [(":status", "200"), *declared], head[b":method"] == b"HEAD")
                if head[b":method"] != b"HEAD":
                    link.send_data(event.stream_id, b"hello", end_stream=not trailers)
                if trailers:
                    link.send_headers(event.stream_id, trailers, end_stream=True)
        writer.write(link.data_to_send())


async def converse(edge: Gateway, *turns: tuple[bytes, bytes]) -> bytes:
    """Send the first of each pair and read until its second; return all that was read."""
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
    received = b""
    try:
        async with asyncio.timeout(PATIENCE_S):
            for request, end in turns:
                writer.write(request)
                received += await reader.readuntil(end)
    finally:
        writer.close()
    return received.lower()


@pytest.mark.external
@pytest.mark.parametrize("body", ["ok", ""])
async def test_http2_clients_get_the_hints_and_trailers_of_an_http1_app(body: str) -> None:
    chunk = b"2\r\nok\r\n" if body else b""
    final = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunk + b"0\r\nX-Sum: 1 \r\nHost: x\r\n\r\n"
    async with in_front_of(http1_app(HINT + final), "http") as edge:
        for _ in range(2):  # the second time on a pooled connection
            status, _, output = await edge.curl("/", "--http2-prior-knowledge", "-D", "-")
            assert status == 200
            assert output.startswith("HTTP/2 103 \r\nlink: </a.css>\r\n\r\nHTTP/2 200 ")
            assert output.endswith(f"\r\n\r\n{body}x-sum: 1\r\n")


@pytest.mark.external
async def test_an_http1_app_cannot_send_unlimited_hints() -> None:
    async with in_front_of(http1_app(HINT * 200), "http") as edge:
        assert (await edge.curl("/", "--http2-prior-knowledge", "-X", "POST"))[0] == 502


async def test_http1_clients_get_the_hints_of_an_http2_app() -> None:
    async with in_front_of(http2_app, "http2") as edge:
        response = await converse(edge, (b"GET /hints HTTP/1.1\r\nHost: a\r\n\r\n", b"hello"))
        assert response.startswith(b"http/1.1 103 early hints\r\nlink: </a.css>\r\n\r\nhttp/1.1 200 ")
        old = await converse(edge, (b"GET /hints HTTP/1.0\r\nHost: a\r\n\r\n", b"hello"))
        assert old.startswith(b"http/1.1 200 ")


async def test_expect_and_trailers_pass_between_an_http1_client_and_an_http2_app() -> None:
    head = b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n"
    async with in_front_of(http2_app, "http2") as edge:
        response = await converse(edge, (head, b"\r\n\r\n"), (b"1\r\nx\r\n0\r\nX-Sum: 1\r\n\r\n", b"1\r\n\r\n"))
    assert response.startswith(b"http/1.1 100 ")
    assert response.endswith(b"hello\r\n0\r\nx-sum: 1\r\n\r\n")


@pytest.mark.slow
async def test_an_upgrade_is_ignored_for_an_http2_app() -> None:
    request = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
    async with in_front_of(http2_app, "http2") as edge:
        response = await converse(edge, (request, b"hello"), (request, b"hello"))
    assert response.count(b"http/1.1 200 ") == 2


async def test_a_response_to_head_declares_no_length_that_the_app_did_not() -> None:
    async with in_front_of(http2_app, "http2") as edge:
        response = await converse(edge, (b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n", b"\r\n\r\n"))
    assert response.startswith(b"http/1.1 200 ")
    assert b"content-length" not in response
