"""One HTTPS listener in front of services that speak HTTP/1.1, HTTP/2 and gRPC, and WebSocket."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import grpc.aio
import msgspec
import pytest

from tests.support.apps.grpc_echo import DOWN, UNARY, GrpcEcho
from tests.support.apps.threads import QuietHandler, serving_http
from tests.support.gateways.ingress import Gateway, Mirror, certificate_for, gateway, https, to_all
from tests.support.gateways.requests import client
from tests.support.promises import promptly
from tests.support.sidecars.agentless import Member, Mesh

CERTIFICATE = certificate_for("shop.example")
BIG = 3_000_000


class Pages(QuietHandler):
    """An app of HTTP/1.1 with answers of all kinds."""

    def do_GET(self) -> None:
        self.path = self.path.removeprefix("/pages")
        if self.path == "/big":
            self.answer(200, b"x" * BIG)
        elif self.path == "/none":
            self.send_response(204)
            self.end_headers()
        elif self.path == "/until-end":
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"all of it")
            self.close_connection = True
        elif self.path == "/chunked":
            self.send_response(200)
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            self.wfile.write(b"3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n")
        else:
            self.answer(404, b"no such page")

    def do_HEAD(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "1234")
        self.end_headers()


@pytest.fixture
async def edge() -> AsyncIterator[Gateway]:
    """Serves ``mirror``, ``pages`` (both HTTP/1.1) and a gRPC service at one port."""
    with serving_http(Mirror) as mirror, serving_http(Pages) as pages:
        async with Mesh() as mesh, GrpcEcho() as echo:
            services: dict[str, Member] = {}
            for name, port in (("mirror", mirror), ("pages", pages), ("echo", echo.port)):
                services[name] = await mesh.member(name, f"{name}-1", port=port)
                await services[name].allow("edge")
            me = services["echo"].sidecar.config.self
            assert me is not None
            await services["echo"].push(self=msgspec.structs.replace(me, protocol="grpc"))
            once = to_all("mirror", "/once")
            once["Rules"][0]["ResponseFilters"] = {"Headers": [{"Add": {"X-Once": "1"}}]}
            async with gateway(mesh, secure=True) as edge:
                entries = {
                    ("http-route", "mirror"): to_all("mirror", "/mirror"),
                    ("http-route", "pages"): to_all("pages", "/pages/"),
                    ("http-route", "once"): once,
                    ("http-route", "echo"): to_all("echo", "/test.Echo/"),
                    ("service-defaults", "echo"): {"Protocol": "grpc"},
                    ("http-route", "plain"): to_all("plain", "/test.Echo/", Hostnames=["plain.example"]),
                    ("service-defaults", "plain"): {"Protocol": "http2"},
                }
                services["plain"] = services["echo"]
                await edge.serve(entries, services, https(CERTIFICATE))
                yield edge


@pytest.mark.external
async def test_http2_browsers_get_pages_from_http1_apps(edge: Gateway) -> None:
    assert await edge.curl("/pages/big", "--http2") == (200, "2", "x" * BIG)
    assert await edge.curl("/pages/until-end", "--http2") == (200, "2", "all of it")
    assert await edge.curl("/pages/chunked", "--http2") == (200, "2", "abcde")
    assert await edge.curl("/pages/none", "--http2") == (204, "2", "")
    assert await edge.curl("/pages/other", "--http2") == (404, "2", "no such page")
    code, _, head = await edge.curl("/pages/head", "--http2", "--head")
    assert code == 200
    assert "content-length: 1234" in head


@pytest.mark.external
async def test_a_routes_edits_to_one_response_do_not_leak_into_the_next(edge: Gateway) -> None:
    for path, version, times in (("/once", "--http1.1", 1), ("/once", "--http2", 1), ("/mirror", "--http2", 0)):
        _, _, said = await edge.curl(path, version, "-i")
        assert said.lower().count("x-once: 1") == times, (path, version)


@pytest.mark.external
@pytest.mark.parametrize("options", [(), ("-H", "Expect: 100-continue"), ("-H", "Content-Length:")])
async def test_http2_uploads_reach_http1_apps(edge: Gateway, options: tuple[str, ...]) -> None:
    code, _, said = await edge.curl("/mirror", "--http2", "-d", "y" * 100_000, *options)
    assert (code, json.loads(said)["body"]) == (200, 100_000)


async def test_grpc_and_a_website_share_a_port(edge: Gateway) -> None:
    credentials = grpc.ssl_channel_credentials(CERTIFICATE.certificate.encode())
    options = [("grpc.ssl_target_name_override", "shop.example")]
    async with grpc.aio.secure_channel(f"127.0.0.1:{edge.port}", credentials, options) as channel:
        assert await channel.unary_unary(UNARY)(b"hi", timeout=10) == b"hi"
        assert [one async for one in channel.unary_stream(DOWN)(b"3", timeout=10)]
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await channel.unary_unary("/other.Service/Call")(b"hi", timeout=10)
        assert refused.value.code() is grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.external
async def test_http1_clients_reach_services_that_speak_http2(edge: Gateway, tmp_path: Path) -> None:
    for size in (2, 60, 200_000):
        (asked := tmp_path / "body").write_bytes(b"\0" + size.to_bytes(4, "big") + b"x" * size)
        body = ("-H", "Content-Type: application/grpc", "--data-binary", f"@{asked}")
        for more in ((), ("-H", "Transfer-Encoding: chunked")):
            code, version, said = await edge.curl("/test.Echo/Unary", "--http1.1", *body, *more, host="plain.example")
            assert (code, version, said.encode()) == (200, "1.1", asked.read_bytes())


@pytest.mark.external
async def test_http1_clients_of_a_grpc_service_get_an_error_naming_the_protocol(edge: Gateway) -> None:
    code, _, said = await edge.curl("/test.Echo/Unary", "--http1.1")
    assert code == 505
    assert "HTTP/2" in said


async def test_a_websocket_is_carried_both_ways(edge: Gateway) -> None:
    async def chat(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        assert b"upgrade: websocket" in head
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        while data := await reader.read(100):
            writer.write(data)

    mesh = edge.member.mesh
    app = await mesh.app(chat)
    member = await mesh.member("chat", "chat-1", port=app.port)
    await member.allow("edge")
    await edge.serve({("http-route", "chat"): to_all("chat")}, {"chat": member}, https(CERTIFICATE))
    tls = client()
    tls.set_alpn_protocols(["http/1.1"])
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port, ssl=tls, server_hostname="shop.example")
    writer.write(b"GET / HTTP/1.1\r\nHost: shop.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
    async with asyncio.timeout(10):
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101")
        writer.write(b"frames")
        assert await reader.readexactly(6) == b"frames"
    await member.allow()
    async with promptly():
        with pytest.raises(ConnectionResetError):  # a deleted intention ends it
            await reader.read()
    writer.close()
