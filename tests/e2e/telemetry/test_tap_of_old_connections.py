"""A tap says when it cannot see the requests on a connection from before the protocol was declared."""

from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from node.processes.sidecar.upstreams import UpstreamSpec
from tests.support.nodes import enforcing
from tests.support.ports import free_ports
from tests.support.promises import eventually


@pytest.mark.slow
async def test_a_tap_names_the_callers_with_connections_that_it_cannot_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response()

    async def call(client: aiohttp.ClientSession) -> int:
        async with client.get(f"http://127.0.0.1:{port}/") as response:
            return response.status

    async def warning() -> str:
        url = f"http://{mesh.dc1.config.node('server-1').http_endpoint}/v1/mesh/tap/db"
        async with aiohttp.ClientSession() as reader, reader.get(url) as response:
            return response.headers.get("X-Lictor-Warning", "")

    async def pair() -> tuple[str, int] | None:
        pairs = (await mesh.dc1.get("/v1/mesh/traffic"))["Pairs"]
        return next(((row["Protocol"], row["Active"]) for row in pairs if row["Source"] == "web"), None)

    (port,) = free_ports(1)
    async with RawTestServer(respond) as app, enforcing.site(tmp_path, clients=0) as mesh:
        monkeypatch.setattr(enforcing, "APP_PORT", app.port)
        await mesh.silent("intentions", "create", "web", "db")
        await mesh.start("db-1", "server-1")
        await mesh.start("web-1", "server-1", upstreams=(UpstreamSpec("db", "db", bind_port=port),))
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(keepalive_timeout=600)) as client:
            await eventually(lambda: call(client), equals=200, ignoring=(aiohttp.ClientError,))
            await eventually(pair, equals=("http", 1))
            await mesh.dc1.put("/v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
            await eventually(lambda: mesh.sidecars["db-1"][0].sidecar.config.self.protocol, equals="http")
            assert (await warning()).startswith("calls from web use connections from before the protocol")
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(keepalive_timeout=600)) as client:
            assert await call(client) == 200
            await eventually(warning, equals="")
