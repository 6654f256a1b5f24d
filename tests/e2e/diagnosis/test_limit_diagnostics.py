"""``status`` and ``why`` when a proxy reaches a limit, and their agreement on what is a problem."""

import asyncio
import resource
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from h2.connection import H2Connection

from node.observability.diagnosis import evidence
from node.observability.diagnosis.findings import CAUSES
from node.observability.diagnosis.rules import streaks
from tests.support.nodes.small_mesh import SmallMesh, poll, route, small_mesh
from tests.support.ports import free_ports

pytestmark = pytest.mark.slow


@pytest.fixture
async def mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SmallMesh]:
    monkeypatch.setattr(evidence, "SUSTAINED_S", 0.2)
    monkeypatch.setattr(streaks, "OUTAGE_S", 0.2)
    async with small_mesh(tmp_path) as started:
        yield started


def url(mesh: SmallMesh) -> str:
    return f"http://shop:{mesh.port}/cart"


async def why_fails(mesh: SmallMesh, words: str, *arguments: str) -> tuple[int, str]:
    """Run ``lictor why`` once. It must fail, and print these words."""
    code, output = await mesh.lictor("why", *arguments)
    assert (code != 0, words in output) == (True, True), output
    return code, output


async def every_why_fails(mesh: SmallMesh, words: str) -> None:
    for arguments in ((url(mesh),), ("shop",), ("edge", "shop")):
        await why_fails(mesh, words, *arguments)


def limits(**settings: int) -> dict[str, Any]:
    return {"Kind": "service-defaults", "Name": "web", "UpstreamConfig": {"Defaults": {"Limits": settings}}}


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
async def test_a_gateway_without_file_descriptors_is_named(mesh: SmallMesh) -> None:
    await mesh.stop("edge")
    await mesh.node.put("/v1/agent/service/deregister/edge-1")
    process = await mesh.spawn("gateway", "edge", "-bind-address", "127.0.0.1")
    await poll(mesh.get, lambda status: status == 200)
    before = resource.prlimit(process.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (8, before[1]))
    problem = await mesh.problem("gateway edge.* out of file descriptors.* 8")
    assert "LimitNOFILE" in problem["Remedy"]
    await why_fails(mesh, "out of file descriptors", "edge", "shop")
    resource.prlimit(process.pid, resource.RLIMIT_NOFILE, before)
    await mesh.healthy()


async def test_a_lowered_header_limit_is_named(mesh: SmallMesh) -> None:
    cookie = "x" * 3000
    assert await mesh.get(Cookie=cookie) == 200
    await mesh.listen({"MaxRequestHeadersKB": 2})
    mesh.keep_sending(Cookie=cookie, Connection="close")  # an open connection keeps its limit
    mesh.keep_sending()
    assert "-kind api-gateway -name edge" in (await mesh.problem("MaxRequestHeadersKB"))["Remedy"]
    await every_why_fails(mesh, "MaxRequestHeadersKB")


async def test_a_lowered_header_limit_is_named_for_http2_clients(mesh: SmallMesh) -> None:
    assert await mesh.get(Cookie="x" * 3000) == 200
    await mesh.listen({"MaxRequestHeadersKB": 2})
    client = H2Connection()
    client.initiate_connection()
    head = {":method": "GET", ":scheme": "http", ":authority": "shop", ":path": "/cart", "cookie": "x" * 3000}
    client.send_headers(1, list(head.items()), end_stream=True)
    request = client.data_to_send()

    async def problems() -> str:
        reader, writer = await asyncio.open_connection("127.0.0.1", mesh.port)
        writer.write(request)
        await reader.read(1)
        status = await mesh.status()
        writer.close()
        return str(status["Troubles"])

    await poll(problems, lambda text: "MaxRequestHeadersKB" in text)


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"MaxConcurrentRequests": 1}, "MaxConcurrentRequests"),
        ({"MaxConnections": 1, "MaxPendingRequests": 1}, "MaxPendingRequests"),
        ({"MaxConnections": 1}, "MaxConnections"),
    ],
)
async def test_an_upstream_limit_is_named(mesh: SmallMesh, settings: dict[str, int], named: str) -> None:
    await mesh.write(limits(**settings))
    await poll(lambda: mesh.get(via="web"), lambda status: status == 200)
    mesh.slow_every = 1
    for _ in range(3):
        mesh.keep_sending(via="web")
    assert "-kind service-defaults -name web" in (await mesh.problem(named))["Remedy"]
    assert (await why_fails(mesh, named, "web", "shop"))[0] == CAUSES["limited"]


@pytest.mark.parametrize(("setting", "owner"), [("MaxConnections", "web"), ("MaxInboundConnections", "db")])
async def test_a_tcp_connection_limit_is_named(mesh: SmallMesh, setting: str, owner: str) -> None:
    db = {"Kind": "service-defaults", "Name": "db", "Protocol": "tcp"}
    await mesh.write(*((db, limits(MaxConnections=1)) if owner == "web" else (db | {setting: 1},)))
    await mesh.run("intentions", "create", "web", "db")
    await mesh.start("db", mesh.app.port)
    await mesh.stop("web")
    port = (await mesh.start("web", upstreams=f"db:{free_ports(1)[0]}")).ports.upstreams["db"]
    reader, held = await asyncio.open_connection("127.0.0.1", port)
    try:
        held.write(b"GET /cart HTTP/1.1\r\n\r\n")
        assert await reader.read(1)
        mesh.keep_sending(via="web")
        await mesh.problem(setting)
        assert (await why_fails(mesh, f"-kind service-defaults -name {owner}", "web", "db"))[0] == CAUSES["limited"]
    finally:
        held.close()


async def test_an_authentication_service_without_an_intention_blocks_the_path(mesh: SmallMesh) -> None:
    await mesh.start("auth", mesh.app.port)
    entry = route()
    entry["Rules"][0]["Filters"] = {"ForwardAuth": {"Service": "auth", "Path": "/cart"}}
    await mesh.write(
        entry, {"Kind": "service-intentions", "Name": "auth", "Sources": [{"Name": "*", "Action": "deny"}]}
    )
    await mesh.problem("edge to auth")
    await every_why_fails(mesh, "auth")
    await mesh.run("intentions", "create", "edge", "auth")
    await poll(lambda: mesh.lictor("why", url(mesh)), lambda result: result[0] == 0)


async def test_a_listener_that_drops_every_connection_fails_why(mesh: SmallMesh) -> None:
    await mesh.listen({"ProxyProtocol": {"Accept": True}, "TrustedProxies": ["127.0.0.1"]})
    mesh.keep_sending()
    await mesh.problem("proxy-protocol")
    await every_why_fails(mesh, "proxy-protocol")


@pytest.mark.parametrize("setting", ["RequestTimeout", "LocalRequestTimeoutMs"])
async def test_intermittent_timeouts_fail_why(mesh: SmallMesh, setting: str) -> None:
    entry = route()
    entry["Rules"][0]["Filters"] = {"TimeoutFilter": {setting: "100ms"}}
    await mesh.write(
        entry if setting == "RequestTimeout" else {"Kind": "service-defaults", "Name": "shop", setting: 100}
    )
    mesh.slow_every = 4
    mesh.keep_sending(Connection="close")
    await mesh.problem(setting)
    await every_why_fails(mesh, "504")


async def test_scanners_at_an_idle_listener_raise_no_alarm(mesh: SmallMesh) -> None:
    (port,) = free_ports(1)
    await mesh.listen({}, {"Name": "idle", "Port": port, "MaxRequestHeadersKB": 2})
    await mesh.healthy()

    async def scan() -> dict[str, Any]:
        with suppress(OSError):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"\x16\x03\x01 not HTTP\r\n\r\n")
            await reader.read(1)
            writer.close()
        return await mesh.status()

    for _ in range(2 * streaks.OUTAGE_COUNT):
        await scan()
    await mesh.lictor("status")  # waits for current reports
    status = await poll(scan, lambda status: status["Troubles"] or "listener idle" in str(status["Notes"]))
    assert (status["Healthy"], status["Troubles"]) == (True, [])
