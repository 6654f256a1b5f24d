"""Finished sessions, streams, links and parsers are freed by reference counting. The cyclic collector rarely runs in
a sidecar, so cycles would accumulate megabytes.
"""

import asyncio
import re
import socket

import grpc
import grpc.aio
import msgspec
import pytest

from proxy.net.tcp import LINGER_RESET
from tests.support.apps.grpc_echo import GrpcEcho
from tests.support.http.filter import App, Seen, simple
from tests.support.http.outbound import ask, fleet, get
from tests.support.http.raw_grpc import METHODS
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh, hang_up
from tests.support.sidecars.garbage import at_rest, left_to_the_collector, nothing_left_to_the_collector
from tests.support.timing.loops import with_mesh

pytestmark = pytest.mark.usefixtures("only_own_garbage")

TIMES = 3


async def renew(*members: Member) -> None:
    """Give them other leaves, which retires the sessions that they dialed, and wait until those are gone."""
    for member in members:
        await member.push(leaf=member.mesh.ca.leaf(member.service, member.instance))
        for upstream in member.sidecar.upstreams.by_name.values():
            upstream.sweep()  # as every half minute
    await eventually(
        lambda: not any(session.core.draining for m in members for session in m.sidecar.context.pool._live)
    )


def test_the_leak_check_detects_a_reference_cycle() -> None:
    class Cycle:
        def __init__(self) -> None:
            self.me = self

    Cycle.__module__ = "proxy.made_up"
    Cycle()
    found = left_to_the_collector()
    assert sum(count for name, count in found.items() if name.startswith("proxy.made_up.")) == 1


@with_mesh
async def test_connections_and_sessions_are_freed(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    assert await client.ask() == b"hi\n"
    with nothing_left_to_the_collector():
        for _ in range(TIMES):
            assert await client.ask() == b"hi\n"
            reader, writer = await client.talk()
            await server.push(intentions=())
            with pytest.raises(ConnectionResetError):
                await reader.read()
            await hang_up(writer)
            assert await client.ask() == b""
            await server.allow("web")
            await renew(client)
        await eventually(lambda: at_rest(client, server))


@with_mesh
async def test_failed_connection_attempts_are_freed(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    gone = await mesh.member("backend", "backend-2")
    endpoint = gone.endpoint
    await gone.stop()
    assert await client.ask() == b"hi\n"
    with nothing_left_to_the_collector():
        for _ in range(TIMES):
            await client.route("backend", endpoint)
            assert await client.ask() == b""
            await client.route("backend", server.endpoint)
            assert await client.ask() == b"hi\n"
        await eventually(lambda: at_rest(client, server))


@with_mesh
async def test_a_connection_that_its_app_resets_is_freed(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    assert await client.ask() == b"hi\n"
    with nothing_left_to_the_collector():
        for _ in range(TIMES):
            _, writer = await client.talk()
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
            writer.transport.abort()
            await eventually(lambda: at_rest(client, server))


@with_mesh
async def test_http_connections_and_pooled_streams_are_freed(mesh: Mesh) -> None:
    client, (server,) = await fleet(mesh, App(answer=simple(b"0")))
    await server.push(self=_speaking(server, "http"))
    assert await ask(client, get()) == [(200, b"0")]
    with nothing_left_to_the_collector():
        for _ in range(TIMES):
            assert await ask(client, get("/a"), get("/c")) == [(200, b"0")] * 2
            await server.push(intentions=())
            assert [status for status, _ in await ask(client, get())] == [403]
            await server.allow("web")
            assert await ask(client, get()) == [(200, b"0")]
            await renew(client)
        await eventually(lambda: at_rest(client))
        server.sidecar._inbound.http.drain()  # connections to the app are kept by their calls' streams
        await eventually(lambda: at_rest(server))


@with_mesh
async def test_upgraded_connections_are_freed(mesh: Mesh) -> None:
    async def upgrade(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        writer.write(await reader.readline())

    client, (server,) = await fleet(mesh, App(answer=upgrade))
    await server.push(self=_speaking(server, "http"))
    with nothing_left_to_the_collector():
        for _ in range(TIMES):
            reader, writer = await client.dial()
            writer.write(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nearly\n")
            assert re.search(rb"^HTTP/1.1 101 ", await reader.readuntil(b"\r\n\r\n"))
            assert await reader.readline() == b"early\n"
            await hang_up(writer)
            await eventually(lambda: at_rest(client, server))


async def test_http2_connections_and_links_are_freed() -> None:
    async with GrpcEcho() as app, Mesh() as mesh:
        server = await mesh.member("backend", "backend-1", port=app.port)
        client = await mesh.member("web", "web-1", upstreams=("backend",))
        await server.push(self=_speaking(server, "grpc"), intentions=(METHODS,))
        await client.route("backend", server.endpoint, protocol="grpc")

        async def call() -> None:
            options = [("grpc.use_local_subchannel_pool", 1)]
            async with grpc.aio.insecure_channel(
                f"127.0.0.1:{client.ports.upstreams['backend']}", options
            ) as channel:
                both = channel.stream_stream("/test.Echo/Both")()
                await both.write(b"one")
                assert await both.read() == b"one"
                with pytest.raises(grpc.aio.AioRpcError, match="PERMISSION_DENIED"):
                    await channel.unary_unary("/test.Echo/Other")(b"x")
                await server.push(intentions=())
                assert await both.code() is not grpc.StatusCode.OK
                await server.push(intentions=(METHODS,))

        await call()
        with nothing_left_to_the_collector():
            for _ in range(TIMES):
                await call()
                await renew(client)
            await eventually(lambda: at_rest(client, server))


def _speaking(member: Member, protocol: str) -> object:
    """Return what a member is, once its app speaks ``protocol``."""
    me = member.sidecar.config.self
    assert me is not None
    return msgspec.structs.replace(me, protocol=protocol)
