"""``status`` and ``why`` for streamed responses, CORS preflights, and rejections that follow a change."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from h2.connection import H2Connection

from node.observability.diagnosis import evidence
from node.observability.diagnosis.rules import streaks
from proxy.telemetry import request_history
from tests.support.nodes.small_mesh import SmallMesh, poll, route, small_mesh

pytestmark = pytest.mark.slow

GET = b"GET /cart/events HTTP/1.1\r\nHost: shop\r\n"
REQUESTS = {"http/1.1": GET + b"\r\n", "websocket": GET + b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n"}


@pytest.fixture
async def mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SmallMesh]:
    monkeypatch.setattr(evidence, "SUSTAINED_S", 0.2)
    monkeypatch.setattr(streaks, "OUTAGE_S", 0.2)
    monkeypatch.setattr(request_history, "RUN_S_MIN", 0.2)
    async with small_mesh(tmp_path) as started:
        yield started


def with_filters(**filters: Any) -> dict[str, Any]:
    entry = route()
    entry["Rules"][0]["Filters"] = filters
    return entry


async def stream(mesh: SmallMesh, protocol: str, wait_s: float) -> None:
    """Read the first event of an endless response, and disconnect after ``wait_s``."""
    client = H2Connection()
    client.initiate_connection()
    head = {":method": "GET", ":scheme": "http", ":authority": "shop", ":path": "/cart/events"}
    client.send_headers(1, list(head.items()), end_stream=True)
    reader, writer = await asyncio.open_connection("127.0.0.1", mesh.port)
    writer.write(REQUESTS.get(protocol) or client.data_to_send())
    await reader.readuntil(b"event")
    with suppress(OSError, TimeoutError):
        await asyncio.wait_for(reader.read(), wait_s)
    writer.close()


async def status_with(mesh: SmallMesh, send: Callable[[], Awaitable[object]], words: str) -> dict[str, Any]:
    """Repeat a request until the status contains these words."""

    async def read() -> dict[str, Any]:
        await send()
        return await mesh.status()

    return await poll(read, lambda status: words in str((status["Troubles"], status["Notes"])))


@pytest.mark.parametrize(
    ("protocol", "setting"),
    [
        ("http/1.1", "RequestTimeout"),
        ("h2", "IdleTimeout"),
        ("websocket", "IdleTimeout"),
        ("http/1.1", "LocalRequestTimeoutMs"),
    ],
)
async def test_a_timeout_that_cuts_a_response_is_named(mesh: SmallMesh, protocol: str, setting: str) -> None:
    if setting == "LocalRequestTimeoutMs":
        defaults = {"Kind": "service-defaults", "Name": "shop", setting: 200}
        await mesh.write(defaults, with_filters(TimeoutFilter={"RequestTimeout": "1m"}))
    else:
        await mesh.write(with_filters(TimeoutFilter={setting: "200ms"}))
    mesh.keep_sending()
    status = await status_with(mesh, lambda: stream(mesh, protocol, 0.5), f"timeout ({setting}")
    assert not status["Healthy"]
    code, output = await mesh.lictor("why", f"http://shop:{mesh.port}/cart/events")
    assert (code != 0, setting in output, "'shop'" in output) == (True, True, True), output


async def test_clients_that_disconnect_from_a_stream_are_not_failures(mesh: SmallMesh) -> None:
    def pair(traffic: dict[str, Any]) -> dict[str, Any]:
        return next((item for item in traffic["Pairs"] if item["Source"] == "edge"), {"RecentCalls": 0})

    for protocol in ("http/1.1", "h2", "websocket") * 4:
        await stream(mesh, protocol, 0.03)
    traffic = await poll(lambda: mesh.node.get("/v1/mesh/traffic"), lambda item: pair(item)["RecentCalls"] >= 12)
    assert pair(traffic)["FailedBy"] == ""
    assert (await mesh.status())["Troubles"] == []


async def test_a_misspelt_cors_origin_is_named(mesh: SmallMesh) -> None:
    async def preflight(origin: str) -> int:
        headers = {"Origin": origin, "Access-Control-Request-Method": "POST"}
        async with mesh.node.http.options(f"http://127.0.0.1:{mesh.port}/cart", headers=headers) as response:
            return response.status

    async def preflights() -> list[int]:
        return [await preflight(origin) for origin in ("https://a.example", "https://b.example")]

    await mesh.write(with_filters(CORS={"AllowOrigins": ["https://a.example", "https://b.example"]}))
    for _ in range(8):
        await poll(preflights, lambda statuses: statuses == [204, 204])
    await mesh.write(with_filters(CORS={"AllowOrigins": ["https://a.example", "https://b.exmple"]}))
    (problem,) = (await status_with(mesh, preflights, "since http-route store changed"))["Troubles"]
    assert "AllowOrigins" in problem["Text"]


async def test_a_header_limit_that_rejects_only_a_scanner_is_a_note(mesh: SmallMesh) -> None:
    headers = {"X": "x" * 3000, "Connection": "close"}
    assert await mesh.get("/.env", **headers) == 404
    await mesh.listen({"MaxRequestHeadersKB": 2})
    status = await status_with(mesh, lambda: mesh.get("/.env", **headers), "MaxRequestHeadersKB")
    assert (status["Healthy"], status["Troubles"]) == (True, [])


async def test_a_hung_authentication_service_is_named(mesh: SmallMesh) -> None:
    await mesh.start("auth", mesh.app.port)
    await mesh.run("intentions", "create", "edge", "auth")
    await mesh.write(
        with_filters(ForwardAuth={"Service": "auth", "Path": "/cart", "Timeout": "100ms"}), route("/admin", "admin")
    )
    mesh.slow_every = 1
    mesh.keep_sending()
    assert "log of the authentication service auth" in (await mesh.problem("auth-unavailable"))["Remedy"]
    assert (await mesh.lictor("why", "edge", "auth"))[0] != 0
    code, output = await mesh.lictor("why", f"http://shop:{mesh.port}/cart")
    assert (code != 0, "http-route admin" in output) == (True, False), output
    assert len((await mesh.status())["Troubles"]) == 1
