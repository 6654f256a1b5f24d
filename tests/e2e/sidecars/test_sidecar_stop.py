"""Stopping a sidecar: no inbound call is lost, and the app's outbound calls work until it exits."""

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable

import msgspec
import pytest

from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.http.filter import App, simple
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.agentless import Member, Mesh, echo, hang_up
from tests.support.timing.loops import with_mesh

STOPS = 6
CONNECTIONS = 24
GET = b"GET / HTTP/1.1\r\nHost: backend\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: backend\r\nContent-Length: 3\r\n\r\nabc"


async def nothing() -> bytes:
    return b""


class HeldApp:
    """An app that answers its requests once it may."""

    def __init__(self, content: Callable[[], Awaitable[bytes]] = nothing) -> None:
        self.asked, self.go_on = asyncio.Event(), asyncio.Event()
        self._content = content

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.readuntil(b"\r\n\r\n"):
            self.asked.set()
            await self.go_on.wait()
            content = await self._content()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(content), content))


async def request_until(over: asyncio.Event, client: Member, request: bytes, outcomes: Counter[str]) -> None:
    """Send a request again and again on a connection that is kept, and count how each ended."""
    while not over.is_set():
        reader, writer = await client.dial()
        try:
            while not over.is_set():
                writer.write(request)
                head = await reader.readuntil(b"\r\n\r\n")
                length = re.search(rb"content-length: (\d+)", head.lower())
                assert length is not None
                await reader.readexactly(int(length[1]))
                outcomes[f"{request[:4].decode()} {head.split()[1].decode()}"] += 1
        except (OSError, EOFError) as error:
            outcomes[repr(error)] += 1
        finally:
            await hang_up(writer)


@with_mesh
async def test_no_request_is_lost_while_instances_are_stopped_in_turn(mesh: Mesh) -> None:
    apps = [await mesh.app(App(answer=simple(b"ok")).handle) for _ in range(2)]
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    all_requests = Intention(
        source_name="web", destination_name="backend", permissions=(Permission("allow", HTTPMatch()),)
    )

    async def start(number: int) -> Member:
        server = await mesh.member("backend", f"backend-{number}", port=apps[number % 2].port)
        await server.push(intentions=(all_requests,))
        return server

    servers = [await start(0), await start(1)]
    await client.route("backend", *(server.endpoint for server in servers), protocol="http")
    over, outcomes = asyncio.Event(), Counter[str]()
    load = [
        asyncio.create_task(request_until(over, client, GET if number % 2 else POST, outcomes))
        for number in range(CONNECTIONS)
    ]
    for number in range(STOPS):
        answered = outcomes.total()
        await eventually(lambda: outcomes.total() > answered + 4 * CONNECTIONS)  # noqa: B023 - awaited here
        await servers[number % 2].sidecar.drain(PATIENCE_S)
        servers[number % 2] = await start(number + 2)
        await client.route("backend", *(server.endpoint for server in servers), protocol="http")
    over.set()
    await asyncio.gather(*load)
    assert outcomes.keys() == {"GET  200", "POST 200"}, outcomes


@with_mesh
async def test_the_app_reaches_its_upstreams_until_it_exits(mesh: Mesh) -> None:
    client, _, _ = await mesh.pair()
    draining = asyncio.create_task(client.sidecar.drain(PATIENCE_S, app_runs=True))
    await eventually(lambda: client.sidecar.draining)
    for _ in range(3):
        assert await client.ask(b"still here\n") == b"still here\n"
    assert not draining.done()
    client.sidecar.app_ended()
    async with asyncio.timeout(PATIENCE_S):
        await draining
    with pytest.raises(ConnectionRefusedError):
        await client.dial()


@pytest.mark.parametrize("protocol", ["tcp", "http"])
@with_mesh
async def test_a_call_that_needs_an_upstream_completes_when_only_the_sidecar_is_stopped(
    mesh: Mesh, protocol: str
) -> None:
    """As by Ctrl-C, or by the admin endpoint: the app is asked, and asks another in turn."""
    held = HeldApp(lambda: middle.ask(b"deep\n", "far"))
    behind = await mesh.app(echo)
    far = await mesh.member("far", "far-1", port=behind.port)
    await far.allow("backend")
    app = await mesh.app(held.answer)
    middle = await mesh.member("backend", "backend-1", port=app.port, upstreams=("far",))
    await middle.allow("web")
    await middle.route("far", far.endpoint)
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    await client.route("backend", middle.endpoint, protocol=protocol)
    reader, writer = await client.dial()
    writer.write(GET)
    async with asyncio.timeout(PATIENCE_S):
        await held.asked.wait()
        draining = asyncio.create_task(middle.sidecar.drain(PATIENCE_S))
        await eventually(lambda: middle.sidecar._inbound.draining)
        held.go_on.set()
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
        assert await reader.readexactly(5) == b"deep\n"
        await hang_up(writer)
        await draining


@pytest.mark.parametrize("protocol", ["tcp", "http"])
@pytest.mark.parametrize("knows", ["caller", "callee"])
@with_mesh
async def test_an_in_flight_request_completes_when_its_instance_is_deregistered(
    mesh: Mesh, protocol: str, knows: str
) -> None:
    held = HeldApp()
    client, server, _ = await mesh.pair(held.answer)
    await client.route("backend", server.endpoint, protocol=protocol)
    reader, writer = await client.dial()
    writer.write(GET)
    async with asyncio.timeout(PATIENCE_S):
        await held.asked.wait()
        if knows == "caller":
            await client.route("backend", protocol=protocol)
        else:
            await server.push(registered=False)
        held.go_on.set()
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
    await hang_up(writer)


@with_mesh
async def test_a_pending_connection_moves_to_another_instance_on_deregistration(
    mesh: Mesh,
) -> None:
    """As at the end of a sidecar that its callers did not yet know to be ending."""
    dialed = asyncio.Event()

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        dialed.set()
        await asyncio.Event().wait()

    client, server, _ = await mesh.pair()
    silent = await mesh.app(say_nothing)
    leaving = msgspec.structs.replace(server.endpoint, port=silent.port, service_id="backend-0")
    await client.route("backend", leaving)
    asking = asyncio.create_task(client.ask())
    async with asyncio.timeout(PATIENCE_S):
        await dialed.wait()
        await client.route("backend", server.endpoint)
        assert await asking == b"hi\n"


@with_mesh
async def test_the_drain_timeout_closes_the_upstreams_of_an_app_that_keeps_running(mesh: Mesh) -> None:
    client, _, _ = await mesh.pair()
    async with asyncio.timeout(PATIENCE_S):
        await client.sidecar.drain(0.2, app_runs=True)
    with pytest.raises(ConnectionRefusedError):
        await client.dial()


@pytest.mark.parametrize("protocol", ["tcp", "http"])
@with_mesh
async def test_a_burst_of_calls_to_a_stopping_instance_moves_to_another(mesh: Mesh, protocol: str) -> None:
    """All of them wait for one connection to it."""
    end = asyncio.Event()

    async def end_in_handshake(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await end.wait()

    async def call() -> bytes:
        reader, writer = await client.dial()
        writer.write(POST)
        try:
            return await reader.readline()
        except ConnectionError as error:
            return repr(error).encode()
        finally:
            await hang_up(writer)

    client, server, _ = await mesh.pair(App(answer=simple(b"ok")).handle)
    ending = await mesh.app(end_in_handshake)
    stale = msgspec.structs.replace(server.endpoint, port=ending.port, service_id="backend-0")
    await client.route("backend", stale, protocol=protocol)
    async with asyncio.timeout(PATIENCE_S):
        calls = [asyncio.create_task(call()) for _ in range(300)]
        balancers = client.sidecar.upstreams.by_name["backend"].cluster.balancers
        await eventually(
            lambda: sum(one.active for each in balancers.values() for one in each.instances.values()) == 300
        )
        await client.route("backend", stale, server.endpoint, protocol=protocol)
        end.set()
        assert Counter(await asyncio.gather(*calls)) == {b"HTTP/1.1 200 OK\r\n": 300}
