"""Timeouts and limits from a service's config entries: requests, WebSockets, connections and outlier ejection."""

import asyncio
import socket
from collections import Counter
from typing import Any

import msgspec
import pytest

from tests.support.http.filter import App, Seen, simple
from tests.support.promises import PATIENCE_S, Since, eventually, promptly
from tests.support.sidecars.agentless import Mesh, hang_up, naming
from tests.support.timing.loops import with_mesh
from tests.support.traffic.instances import Stage
from tests.support.traffic.management import ask, get

pytestmark = pytest.mark.slow


@with_mesh
async def test_a_route_enforces_its_request_timeout(mesh: Mesh) -> None:
    async def never(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(3600)

    stage = Stage(mesh)
    await stage.server("backend", "b1", answer=never)
    await stage.caller()
    await stage.follow(router_backend={"Routes": [{"Destination": {"RequestTimeout": "100ms"}}]})
    async with promptly(0.6, "not when the next look at the clock is due, a second later, but the bounded request"):
        assert [status for status, _, _ in await ask(stage.client, get())] == [504]


@with_mesh
async def test_the_timeout_runs_from_the_end_of_the_request_to_the_end_of_the_response(mesh: Mesh) -> None:
    async def trickle(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n")
        while seen.target == "/trickle":
            writer.write(b".")
            await writer.drain()
            await asyncio.sleep(0.02)
        writer.write(b"." * 1_000_000)

    stage = Stage(mesh)
    await stage.server("backend", "b1", answer=trickle)
    await stage.caller()
    await stage.follow(router_backend={"Routes": [{"Destination": {"RequestTimeout": "1s", "NumRetries": 3}}]})
    reader, writer = await stage.client.dial()
    writer.write(b"POST / HTTP/1.1\r\nHost: backend\r\nContent-Length: 8\r\n\r\n")
    for _ in range(8):
        writer.write(b"x")
        await asyncio.sleep(0.15)  # the upload takes longer than the response may
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
    await reader.readexactly(1_000_000)
    writer.write(get("/trickle"))
    since = Since()
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
    async with asyncio.timeout(PATIENCE_S):
        await ends(reader)
    assert since.took(1.7, "the response") > 0.95
    assert len(stage.apps["b1"].seen) == 2, "what has begun is not tried again"
    assert stage.client.sidecar.upstreams.by_name["backend"].router.limits.in_flight == 0
    await hang_up(writer)


@with_mesh
async def test_a_route_times_out_idle_requests(mesh: Mesh) -> None:
    async def slowly(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if seen.target == "/silent":
            await asyncio.Event().wait()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 60\r\n\r\n")
        for _ in range(15 if seen.target == "/slow" else 2):
            writer.write(b"tick")
            await writer.drain()
            await asyncio.sleep(0.2)
        if seen.target == "/stops":
            await asyncio.Event().wait()

    stage = Stage(mesh)
    await stage.server("backend", "b1", answer=slowly)
    await stage.caller()
    await stage.follow(router_backend={"Routes": [{"Destination": {"IdleTimeout": "500ms"}}]})
    ((status, _, body),) = await ask(stage.client, get("/slow"))
    assert (status, body) == (200, b"tick" * 15), "it speaks, so it lives, however long it takes"
    ((status, _, body),) = await ask(stage.client, get("/silent"))
    assert (status, b"idle timeout after 0.5 s" in body) == (504, True)
    with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
        await ask(stage.client, get("/stops"))


@with_mesh
async def test_a_route_times_out_idle_websockets(mesh: Mesh) -> None:
    ended: list[str] = []

    async def upgrade(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        try:
            while seen.target == "/app-speaks":
                writer.write(b".")
                await writer.drain()
                await asyncio.sleep(0.1)
            while await reader.read(100):
                pass
        finally:
            ended.append(seen.target)

    async def begin(target: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await stage.client.dial()
        head = f"GET {target} HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
        writer.write(head.encode())
        assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
        return reader, writer

    stage = Stage(mesh)
    await stage.server("backend", "b1", answer=upgrade)
    await stage.caller()
    await stage.follow(router_backend={"Routes": [{"Destination": {"IdleTimeout": "1500ms"}}]})
    async with asyncio.timeout(30):
        silent, client_speaks, app_speaks = [
            await begin(target) for target in ("/silent", "/client-speaks", "/app-speaks")
        ]

        async def talk() -> None:
            while True:
                client_speaks[1].write(b"x")
                await asyncio.sleep(0.05)

        talking = asyncio.create_task(talk())
        began = asyncio.get_running_loop().time()
        assert await ends(silent[0]) == b""
        assert asyncio.get_running_loop().time() - began > 1
        assert len(await app_speaks[0].readexactly(30)) == 30
        assert ended == ["/silent"], "who speaks lives, be it one side only"
        talking.cancel()
        assert await ends(client_speaks[0]) == b"", "and no longer"
        upstream = stage.client.sidecar.upstreams.by_name["backend"]
        assert upstream.router.limits.in_flight == 1
    for _, writer in (silent, client_speaks, app_speaks):
        await hang_up(writer)
    await eventually(lambda: not upstream._http.connections)


async def ends(reader: asyncio.StreamReader) -> bytes:
    """Return what comes until the end or reset."""
    try:
        return await reader.read()
    except ConnectionError:
        return b""


@pytest.mark.parametrize(
    ("passive", "failures"),
    [({}, 5), ({"max_failures": 3, "max_ejection_percent": 50, "base_ejection_time": "60s"}, 3)],
    ids=["default", "configured"],
)
@with_mesh
async def test_consecutive_5xx_eject_an_instance(mesh: Mesh, passive: dict[str, Any], failures: int) -> None:
    stage = Stage(mesh)
    await stage.server("backend", "b1", answer=simple(b"b1", "500 Bad"))
    await stage.server("backend", "b2")
    if passive:
        stage.fields["config"] = {"passive_health_check": passive}
    await stage.caller()
    answers = Counter(status for status, _, _ in await ask(stage.client, *[get()] * 60))
    assert answers == {500: failures, 200: 60 - failures}
    pair = 'upstream="backend",source="web",destination="backend"'
    assert f"lictor_ejections_total{{{pair}}} 1" in stage.client.sidecar.metrics.render()


@with_mesh
async def test_an_instance_enforces_its_inbound_connection_limit(mesh: Mesh) -> None:
    stage = Stage(mesh)
    stage.entries.clear()
    app = await mesh.app(naming("b1"))
    server = await stage.add("backend", "b1", "v1", app.port)
    me = server.sidecar.config.self
    assert me is not None
    await server.push(self=msgspec.structs.replace(me, config={"max_inbound_connections": 2}))
    await stage.caller()
    held = [await stage.client.dial() for _ in range(2)]
    for reader, writer in held:
        writer.write(b"\n")
        assert await reader.readline() == b"b1\n"
    assert await stage.client.ask() == b"", "one more is refused"
    await hang_up(held.pop()[1])
    await eventually(lambda: len(server.sidecar._inbound.live.all) == 1)
    assert await stage.client.ask() == b"b1\n"
    await hang_up(held.pop()[1])


@with_mesh
async def test_the_handshake_timeout_comes_from_proxy_defaults(mesh: Mesh) -> None:
    server = await Stage(mesh).add("backend", "b1", "v1", 1)
    me = server.sidecar.config.self
    assert me is not None
    await server.push(self=msgspec.structs.replace(me, config={"handshake_timeout_ms": 100}))
    reader, writer = await asyncio.open_connection(server.endpoint.address, server.endpoint.port)
    async with promptly(6.0, "the default would be 10 s; the handshake"):
        assert await reader.read() == b""
    writer.close()


@with_mesh
async def test_the_local_connect_timeout_comes_from_the_service(mesh: Mesh) -> None:
    stage = Stage(mesh)
    stage.entries.clear()
    with socket.create_server(("127.0.0.1", 0), backlog=1) as full:
        port = full.getsockname()[1]
        waiting = [socket.socket() for _ in range(4)]
        for one in waiting:  # the queue of connections that nobody takes is full after these
            one.setblocking(False)
            one.connect_ex(("127.0.0.1", port))
        server = await stage.add("backend", "b1", "v1", port)
        me = server.sidecar.config.self
        assert me is not None
        await server.push(self=msgspec.structs.replace(me, config={"local_connect_timeout_ms": 100}))
        await stage.caller()
        async with promptly(4.0, "the default would be 5 s; the connection"):
            assert await stage.client.ask() == b""
        for one in waiting:
            one.close()
