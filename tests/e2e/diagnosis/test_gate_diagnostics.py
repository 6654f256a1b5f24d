"""``status`` and ``why`` when a gate on the path, not the application, rejects calls that used to succeed."""

import asyncio
import random
import socket
import string
import struct
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import pytest

from node.observability.diagnosis import evidence
from node.observability.diagnosis.findings import CAUSES
from tests.support.nodes.small_mesh import SmallMesh, poll, route, small_mesh
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow

ELSEWHERE = {"ClientAddresses": {"Allow": ["10.0.0.0/8"]}}
OLD_PATHS = {"Match": {"HTTP": {"PathPrefix": "/old/"}}, "Destination": {"PrefixRewrite": "/cart/"}}


@pytest.fixture
async def mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SmallMesh]:
    monkeypatch.setattr(evidence, "SUSTAINED_S", 0.2)
    monkeypatch.setattr("proxy.telemetry.request_history.RUN_S_MIN", 0.2)

    async with small_mesh(tmp_path) as started:
        for _ in range(10):
            assert await started.get() == 200
        yield started


async def why(mesh: SmallMesh, path: str, words: str) -> tuple[int, str]:
    """Wait until ``lictor why URL`` prints these words."""
    return await poll(lambda: mesh.lictor("why", f"http://shop:{mesh.port}{path}"), lambda result: words in result[1])


async def test_a_denial_by_the_sidecar_is_blamed_on_neither_the_app_nor_a_router(mesh: SmallMesh) -> None:
    only_health = {"Name": "edge", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/health"}}]}
    await mesh.write(
        route("/health", "health"),
        {"Kind": "service-router", "Name": "shop", "Routes": [OLD_PATHS]},
        {"Kind": "service-intentions", "Name": "shop", "Sources": [only_health, {"Name": "web", "Action": "allow"}]},
    )
    mesh.keep_sending()
    assert (await why(mesh, "/health", "succeeded before"))[0] == 0
    (problem,) = (await mesh.status())["Troubles"]
    assert problem["Cause"] == "denied"
    assert "service-router" not in problem["Remedy"]
    assert (await why(mesh, "/cart", "denied"))[0] == CAUSES["denied"]


async def test_one_endpoint_that_starts_to_fail_is_reported_by_status_and_why(mesh: SmallMesh) -> None:
    url = f"http://127.0.0.1:{mesh.port}/cart"

    async def send() -> str:
        for path in ("/up", "/form"):
            async with mesh.node.http.post(url + path):
                pass
        for path in ("/cart/list", "/cart/total"):
            await mesh.get(path, via="web")
        return str((await mesh.status())["Troubles"])

    mesh.statuses = {b"POST /cart/up": 200, b"POST /cart/form": 200}
    for _ in range(8):
        assert await send() == "[]"
    mesh.statuses |= {b"POST /cart/up": 413, b"GET /cart/list": 404}
    await poll(send, lambda text: "413 app-regression" in text and "404 app-regression" in text)
    for words, fails in (
        ((f"{url}/up", "-method", "POST"), True),
        ((f"{url}/up",), False),
        (("web", "shop", "-path", "/cart/list"), True),
        (("web", "shop", "-path", "/cart/total"), False),
    ):
        await send()
        code, output = await mesh.lictor("why", *words)
        assert (code != 0) == fails, output


@pytest.mark.parametrize("status", ["UNIMPLEMENTED", "PERMISSION_DENIED"])
async def test_a_grpc_method_that_no_longer_works_is_reported(mesh: SmallMesh, status: str) -> None:
    statuses: dict[str, grpc.StatusCode] = {}

    async def respond(method: bytes, context: Any) -> bytes:
        if method.decode() in statuses:
            await context.abort(statuses[method.decode()])
        return b""

    async def send() -> str:
        for method in ("Get", "Find", "List"):
            with suppress(grpc.RpcError):
                await channel.unary_unary(f"/kv.KV/{method}")(method.encode(), timeout=5)
        return str((await mesh.status())["Troubles"])

    server = grpc.aio.server()
    handlers = dict.fromkeys(("Get", "Find", "List"), grpc.unary_unary_rpc_method_handler(respond))
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("kv.KV", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        await mesh.write({"Kind": "service-defaults", "Name": "kv", "Protocol": "grpc"})
        await mesh.run("intentions", "create", "cart", "kv")
        await mesh.start("kv", port)
        (upstream,) = (await mesh.start("cart", upstreams="kv")).ports.upstreams.values()
        async with grpc.aio.insecure_channel(f"127.0.0.1:{upstream}", [("grpc.enable_http_proxy", 0)]) as channel:
            for _ in range(8):
                await send()
            statuses |= {"Get": grpc.StatusCode[status], "Find": grpc.StatusCode.NOT_FOUND}
            await poll(send, lambda text: f"gRPC status {status}" in text)
            is_error = status == "UNIMPLEMENTED"  # like a 5xx, it is reported for the whole service
            for method in ("Get",) if is_error else ("Get", "Find", "List"):
                await send()
                code, output = await mesh.lictor("why", "cart", "kv", "-path", f"/kv.KV/{method}")
                assert (code != 0) == (method == "Get"), output
    finally:
        await server.stop(None)


async def test_a_listener_that_starts_to_reject_its_clients_is_named(mesh: SmallMesh) -> None:
    await mesh.listen({"ClientAddresses": {"Allow": ["127.0.0.0/8"]}})
    code, output = await why(mesh, "/cart", "not verified: ClientAddresses")
    assert (code, "nothing is blocking" in output) == (0, False)
    await mesh.listen(ELSEWHERE)
    mesh.keep_sending()
    await mesh.problem("since api-gateway edge changed.*address-denied")
    assert (await why(mesh, "/cart", "since api-gateway edge changed"))[0] == CAUSES["denied"]


@pytest.mark.parametrize(
    ("change", "reason", "named"),
    [
        (ELSEWHERE, "address-denied", "since api-gateway edge changed"),
        ({"ProxyProtocol": {"Send": "v1"}}, "abandoned", "since api-gateway edge changed"),
        ({"ProxyProtocol": {"Accept": True}, "TrustedProxies": ["127.0.0.1"]}, "proxy-protocol", "at listener db"),
    ],
)
async def test_a_tcp_listener_whose_change_breaks_its_clients_is_named(
    mesh: SmallMesh, change: dict[str, Any], reason: str, named: str
) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            if await reader.read(100) == b"ping":
                writer.write(b"pong")
            await reader.read()
        writer.close()

    async def ping() -> bool:
        with suppress(OSError, asyncio.TimeoutError):
            reader, writer = await asyncio.open_connection("127.0.0.1", mesh.port)
            try:
                writer.write(b"ping")
                return await asyncio.wait_for(reader.read(4), 0.3) == b"pong"
            finally:
                writer.close()
        return False

    async def problems() -> str:
        await ping()
        return str((await mesh.status())["Troubles"])

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        await mesh.write({"Kind": "service-defaults", "Name": "db", "Protocol": "tcp"})
        await mesh.run("intentions", "create", "edge", "db")
        await mesh.start("db", server.sockets[0].getsockname()[1])
        await mesh.run("config", "delete", "-kind", "http-route", "-name", "store")
        await mesh.listen({"Name": "db", "Protocol": "tcp"})
        await mesh.write(
            {"Kind": "tcp-route", "Name": "db", "Parents": [{"Name": "edge"}], "Services": [{"Name": "db"}]}
        )
        await poll(ping)
        await mesh.listen({"Name": "db", "Protocol": "tcp"} | change)
        await poll(problems, lambda text: named in text and reason in text)
        assert (await mesh.lictor("status", "-check"))[0] != 0
        if reason != "proxy-protocol":  # a dropped connection has no destination service
            code, output = await mesh.lictor("why", "db")
            assert (code != 0, named in output) == (True, True)
        await mesh.stop("db")


async def test_an_http_service_that_is_declared_as_grpc_is_reported(mesh: SmallMesh) -> None:
    async def problems() -> str:
        await mesh.get("/cart/" + "".join(random.choices(string.ascii_lowercase, k=12)))  # URLs never repeat
        return str((await mesh.status())["Troubles"])

    await mesh.write({"Kind": "service-defaults", "Name": "shop", "Protocol": "grpc"})
    text = await poll(problems, lambda text: "fail since the protocol of shop changed" in text)
    assert "lictor config read -kind service-defaults -name shop" in text
    assert (await why(mesh, "/cart", "requires HTTP/2"))[0] != 0


async def test_hung_websocket_handshakes_are_reported_while_other_requests_succeed(mesh: SmallMesh) -> None:
    async def handshake(timeout_s: float) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", mesh.port)
        writer.write(b"GET /ws HTTP/1.1\r\nHost: shop\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
        with suppress(TimeoutError):
            await asyncio.wait_for(reader.read(100), timeout_s)
        # Reset the connection. A FIN would be forwarded as a half-close, which ends the app's wait.
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.close()

    async def problems() -> str:
        await asyncio.gather(handshake(0.6), handshake(0.85))
        for _ in range(20):
            assert await mesh.get() == 200
        return str((await mesh.status())["Troubles"])

    mesh.patch.setattr("proxy.telemetry.request_history.CHANCE_MAX", 0.1)
    await mesh.write(route("/"))
    mesh.statuses[b"GET /ws"] = 204
    await poll(lambda: mesh.get("/ws"), lambda status: status == 204)
    for _ in range(5):
        await handshake(PATIENCE_S)
    mesh.hung.add(b"GET /ws")
    assert "/ws" in await poll(problems, lambda text: "get no response" in text)


async def test_why_follows_a_rule_that_requires_a_header(mesh: SmallMesh) -> None:
    entry = route("/rpc", "rpc")
    entry["Rules"][0]["Matches"][0]["Headers"] = [
        {"Name": "content-type", "Match": "prefix", "Value": "application/"}
    ]
    await mesh.write(entry)
    assert (await why(mesh, "/rpc", "a match on the header content-type"))[0] == 0
