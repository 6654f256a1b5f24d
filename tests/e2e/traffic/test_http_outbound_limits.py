"""Limits of an HTTP upstream: requests queue for a connection, time out, or are rejected."""

import asyncio
import contextlib
import re
import socket
import struct
from typing import Any

import msgspec
import pytest

from proxy.listeners import http_connection as app_connection
from proxy.listeners import sockets as listeners
from tests.support.http.filter import App, Seen, simple
from tests.support.http.outbound import ask, fleet, get
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh, hang_up
from tests.support.timing.loops import with_mesh


@with_mesh
async def test_excess_requests_are_rejected(mesh: Mesh) -> None:
    release = asyncio.Event()

    async def wait(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await release.wait()
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")

    app = App(answer=wait)
    client, _ = await fleet(mesh, app, config={"limits": {"max_concurrent_requests": 2}})
    held = [asyncio.create_task(ask(client, get())) for _ in range(2)]
    await eventually(lambda: len(app.seen) == 2)
    (answer,) = await ask(client, get())
    assert answer[0] == 503
    assert b"in flight already" in answer[1]
    assert client.sidecar.upstreams.by_name["backend"].http_counters.requests == {("GET", 503, "limited"): 1}
    release.set()
    assert [status for ((status, _),) in await asyncio.gather(*held)] == [200, 200]
    assert (await ask(client, get()))[0][0] == 200


class Held:
    """An app that answers when it is told to, and knows how many requests it had at a time."""

    def __init__(self) -> None:
        self.release = asyncio.Semaphore(0)
        self.now = self.most = 0
        self.app = App(answer=self._answer)

    async def _answer(self, app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.now += 1
        self.most = max(self.most, self.now)
        await self.release.acquire()
        self.now -= 1
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")

    def let(self, count: int) -> None:
        for _ in range(count):
            self.release.release()


@with_mesh
async def test_requests_queue_at_the_connection_limit(mesh: Mesh) -> None:
    held = Held()
    limits = {"max_connections": 2, "max_pending_requests": 2}
    client, _ = await fleet(mesh, held.app, config={"limits": limits})
    upstream = client.sidecar.upstreams.by_name["backend"]
    held.let(1)
    assert (await ask(client, get()))[0][0] == 200, "so that there is a session"
    asked = [asyncio.create_task(ask(client, get())) for _ in range(4)]
    await eventually(lambda: held.now == 2 and upstream.router.limits.pending == 2)
    head = await ask_for_head(client)
    assert head.startswith(b"HTTP/1.1 503 ")
    assert b"\r\nx-envoy-overloaded: true\r\n" in head
    assert upstream.http_counters.requests[("GET", 503, "limited")] == 1
    held.let(4)
    assert [status for ((status, _),) in await asyncio.gather(*asked)] == [200] * 4
    assert held.most == 2
    assert (
        upstream.router.limits.pending,
        upstream.router.limits.slots_in_use,
        upstream.router.limits.in_flight,
    ) == (
        0,
        0,
        0,
    )


@with_mesh
async def test_idle_app_connections_do_not_count_against_the_limit(mesh: Mesh) -> None:
    client, _ = await fleet(mesh, App(answer=simple(b"1")), config={"limits": {"max_connections": 1}})
    writers = [(await client.dial())[1] for _ in range(4)]
    assert [status for status, _ in await ask(client, get(), get())] == [200, 200]
    for writer in writers:
        await hang_up(writer)


@with_mesh
@pytest.mark.parametrize("protocol", ["http", "http2"])
async def test_connections_of_the_app_are_bounded(mesh: Mesh, protocol: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app_connection, "CONNECTIONS_MAX", 2)
    client, servers = await fleet(mesh, App(answer=simple(b"1")))
    await client.route("backend", servers[0].endpoint, protocol=protocol)
    upstream = client.sidecar.upstreams.by_name["backend"]
    held = [await client.dial() for _ in range(2)]
    await eventually(lambda: len(upstream.connections) == 2)
    reader, writer = await client.dial()
    with contextlib.suppress(ConnectionError):
        assert await reader.read() == b""
    assert (
        client.sidecar.metrics.render().count('lictor_refused_total{direction="outbound",reason="unavailable"} 1')
        == 1
    )
    await hang_up(writer)
    for reader, writer in held:
        writer.write(get())
        assert await reader.readuntil(b"\r\n") == b"HTTP/1.1 200 OK\r\n"
        await hang_up(writer)
    await eventually(lambda: not upstream.connections)
    assert (await ask(client, get()))[0][0] == 200


@with_mesh
@pytest.mark.parametrize("protocol", ["http", "tcp"])
async def test_a_disconnect_is_distinguished_from_a_half_close(
    mesh: Mesh, protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An app that never answers would hold a connection for ever for each client that gave up."""
    monkeypatch.setattr(listeners, "KEEPALIVE", ((socket.TCP_KEEPIDLE, 1), (socket.TCP_KEEPINTVL, 1)))
    held = Held()
    client, servers = await fleet(mesh, held.app)
    await client.route("backend", servers[0].endpoint, protocol=protocol)
    upstream = client.sidecar.upstreams.by_name["backend"]
    _, gone = await client.dial()
    sock: socket.socket = gone.get_extra_info("socket")
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_LINGER2, 1)  # seconds that the kernel remembers what was closed
    gone.write(get())
    reader, waiting = await client.dial()
    waiting.write(get())
    waiting.write_eof()
    await eventually(lambda: held.now == 2)
    gone.close()
    await eventually(lambda: len(upstream.connections) == 1)
    held.let(2)
    assert (await reader.read()).startswith(b"HTTP/1.1 200 OK\r\n")
    await hang_up(waiting)


@with_mesh
async def test_a_queued_request_can_be_cancelled_time_out_or_proceed(mesh: Mesh) -> None:
    held = Held()
    config: dict[str, Any] = {"limits": {"max_connections": 1}}
    client, servers = await fleet(mesh, held.app, config=config)
    upstream = client.sidecar.upstreams.by_name["backend"]
    first = asyncio.create_task(ask(client, get()))
    await eventually(lambda: held.now == 1)
    _, writer = await client.dial()
    writer.write(get())
    await eventually(lambda: upstream.router.limits.pending == 1)
    sock: socket.socket = writer.get_extra_info("socket")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # its end is a reset, no half-close
    writer.transport.abort()
    await eventually(lambda: upstream.router.limits.pending == 0)
    endpoints = [server.endpoint for server in servers]
    await client.route("backend", *endpoints, protocol="http", config={**config, "request_timeout_ms": 100})
    assert (await ask(client, get()))[0][0] == 504
    assert upstream.router.limits.pending == 0
    await client.route("backend", *endpoints, protocol="http", config=config)
    second = asyncio.create_task(ask(client, get()))
    await eventually(lambda: upstream.router.limits.pending == 1)
    await client.route("backend", *endpoints, protocol="http", config={"limits": {"max_connections": 2}})
    await eventually(lambda: held.now == 2)
    held.let(2)
    assert [status for ((status, _),) in await asyncio.gather(first, second)] == [200, 200]
    # Where there may be none, none is waited for.
    await client.route("backend", *endpoints, protocol="http", config={"limits": {"max_connections": 0}})
    assert (await ask(client, get()))[0][0] == 503
    assert (
        upstream.router.limits.pending,
        upstream.router.limits.slots_in_use,
        upstream.router.limits.in_flight,
    ) == (
        0,
        0,
        0,
    )


@with_mesh
async def test_excess_queued_requests_are_rejected(mesh: Mesh) -> None:
    app = App()
    client, server, _ = await mesh.pair(app.handle)
    silent = socket.create_server(("127.0.0.1", 0))  # takes connections and never shakes hands
    config = {"limits": {"max_pending_requests": 2}, "connect_timeout_ms": 60_000}
    nobody = msgspec.structs.replace(server.endpoint, port=silent.getsockname()[1])
    await client.route("backend", nobody, protocol="http", config=config)
    upstream = client.sidecar.upstreams.by_name["backend"]
    held = [asyncio.create_task(ask(client, get())) for _ in range(2)]
    await eventually(lambda: upstream.router.limits.pending == 2)
    (answer,) = await ask(client, get())
    assert answer[0] == 503
    assert b"waiting for a connection" in answer[1]
    silent.close()  # which resets those that it had taken
    assert [status for ((status, _),) in await asyncio.gather(*held)] == [503, 503]
    assert upstream.router.limits.pending == 0
    await client.route("backend", server.endpoint, protocol="http", config=config)
    assert (await ask(client, get()))[0][0] == 200
    # Who needs none that is still to be made is not pending.
    config = {**config, "limits": {"max_pending_requests": 0}}
    await client.route("backend", server.endpoint, protocol="http", config=config)
    assert (await ask(client, get()))[0][0] == 200
    await client.route("backend", nobody, protocol="http", config=config)
    assert (await ask(client, get()))[0][0] == 503


@with_mesh
async def test_incomplete_heads_count_against_the_memory_budget(mesh: Mesh) -> None:
    answered = asyncio.Event()

    async def slow(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nx-slow: " + b"y" * 5000)
        await answered.wait()
        writer.write(b"\r\ncontent-length: 0\r\n\r\n")

    client, _ = await fleet(mesh, App(answer=slow))
    memory = client.sidecar.context.memory
    _, lost = await client.dial()
    lost.write(b"GET / HTTP/1.1\r\nHost: backend\r\nX-Slow: " + b"y" * 5000)
    await eventually(lambda: memory.used > 5000)
    assert re.search(r"(?m)^lictor_buffered_bytes 1\d{4}$", client.sidecar.metrics.render())
    await hang_up(lost)
    await eventually(lambda: memory.used == 0)
    asked = asyncio.create_task(ask_for_head(client))
    await eventually(lambda: memory.used > 5000)
    answered.set()
    assert b"200 OK" in await asked
    await eventually(lambda: memory.used == 0)


async def ask_for_head(client: Member) -> bytes:
    reader, writer = await client.dial()
    writer.write(get())
    head = await reader.readuntil(b"\r\n\r\n")
    await hang_up(writer)
    return head
