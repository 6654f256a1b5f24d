"""Calls and sessions leak no memory in a sidecar, and buffering for slow readers is bounded."""

import asyncio
import gc
import weakref

import pytest

from proxy.admission.call import Call
from proxy.clusters.app_channel import AppChannel
from proxy.mux.core import MuxCore, MuxStream
from proxy.mux.session import MuxSession
from proxy.net.memory_budget import MIN_WINDOW_BYTES, MemoryBudget, ProcessMemory
from proxy.router import tcp as tcp_call
from tests.support.http.sidecar_requests import Backend, request
from tests.support.promises import eventually
from tests.support.sidecars.agentless import WAIT_S, Mesh, hang_up
from tests.support.timing.loops import with_mesh


@with_mesh
async def test_many_idle_connections(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    held = []
    for _ in range(1000):
        held.append(await client.dial())
    pair = server.sidecar.metrics.pair("inbound", "web", "backend")
    await eventually(lambda: pair.active == 1000)
    for reader, writer in held[::100]:
        writer.write(b"still there\n")
        assert await reader.readline() == b"still there\n"
    for _, writer in held:
        writer.close()
    await eventually(lambda: pair.active == 0)


@with_mesh
async def test_client_that_vanishes_frees_everything(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    for _ in range(20):
        _, writer = await client.dial()
        writer.write(b"hello\n")
        writer.transport.abort()
    await eventually(lambda: client.sidecar.live_calls() == server.sidecar.live_calls() == 0)
    await eventually(lambda: not any(session.core.streams for session in server.sidecar._mesh.sessions))


@with_mesh
async def test_a_finished_call_leaks_nothing(mesh: Mesh) -> None:
    kinds = (MuxStream, tcp_call.TcpCall, tcp_call.AppConnection, Call, AppChannel)

    def alive() -> int:
        gc.collect()
        return sum(isinstance(each, kinds) for each in gc.get_objects())

    client, server, _ = await mesh.pair()
    assert await client.ask() == b"hi\n"
    await eventually(lambda: client.sidecar.live_calls() == server.sidecar.live_calls() == 0)
    before = alive()
    for _ in range(30):
        assert await client.ask() == b"hi\n"
    await server.push(intentions=())
    for _ in range(5):
        assert await client.ask() == b""
    await eventually(lambda: client.sidecar.live_calls() == server.sidecar.live_calls() == 0)
    await eventually(lambda: alive() <= before)
    assert len(server.sidecar.context.tasks) <= 4


DOWNLOAD = bytes(range(256)) * 4096


@with_mesh
async def test_slow_readers_wait_within_the_budget(mesh: Mesh) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.readline() == b"download\n":
            writer.write(DOWNLOAD)
            await writer.drain()
        writer.write(b"end\n")

    client, server, _ = await mesh.pair(serve)
    budgets = [member.sidecar.context.memory for member in (client, server)]
    count = 12
    limit = 1024 * 1024
    for budget in budgets:
        ProcessMemory(limit).share([budget])
    slow = [await client.dial() for _ in range(count)]
    await eventually(lambda: server.sidecar.live_calls() == count)
    for call in client.sidecar.upstreams.by_name["backend"].connections:
        call.app.transport.limit_unsent(1)  # type: ignore[attr-defined]  # or the kernel would take all of it
    (session,) = server.sidecar._mesh.sessions  # type: ignore[union-attr]
    for _, writer in slow:
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        writer.write(b"download\n")
    (receiver,) = client.sidecar.context.pool._live
    await eventually(lambda: not any(stream._window.reading for stream in receiver.core.streams.values()))
    await eventually(
        lambda: all(stream.pending and not stream._credit.left for stream in session.core.streams.values())
    )
    assert 0 < max(budget.used for budget in budgets) <= limit + count * MIN_WINDOW_BYTES

    for _, writer in slow:
        writer.transport.resume_reading()  # type: ignore[attr-defined]
    for reader, writer in slow:
        assert await reader.read() == DOWNLOAD + b"end\n"
        writer.close()
    await eventually(lambda: not any(budget.used or budget.granted for budget in budgets))


@with_mesh
async def test_a_slow_reader_does_not_stall_the_next_user_of_its_pooled_stream(mesh: Mesh) -> None:
    asked, may_respond = asyncio.Event(), asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for body in (b"", DOWNLOAD):
            await reader.readuntil(b"\r\n\r\n")
            asked.set()
            await may_respond.wait()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        await reader.read()

    client, server, _ = await mesh.pair(serve)
    await client.route("backend", server.endpoint, protocol="http")
    slow_reader, slow_writer = await client.dial()
    slow_writer.write(b"GET / HTTP/1.1\r\nHost: backend\r\n\r\n")
    await eventually(asked.is_set)
    (connection,) = client.sidecar.upstreams.by_name["backend"].connections
    connection.pause_writing()  # type: ignore[attr-defined]  # as when its socket is full
    may_respond.set()
    await slow_reader.readuntil(b"\r\n\r\n")

    reader, writer = await client.dial()
    writer.write(b"GET / HTTP/1.1\r\nHost: backend\r\n\r\n")
    async with asyncio.timeout(WAIT_S):
        await reader.readuntil(b"\r\n\r\n")
        assert await reader.readexactly(len(DOWNLOAD)) == DOWNLOAD
    await hang_up(slow_writer)
    await hang_up(writer)


@pytest.mark.parametrize("protocol", ["tcp", "http"])
@pytest.mark.parametrize("side", ["caller", "callee"])
@with_mesh
async def test_at_the_limit_only_the_heaviest_sidecar_refuses_calls(mesh: Mesh, side: str, protocol: str) -> None:
    async def succeeds() -> bool:
        if protocol == "tcp":
            return await client.ask() == b"hi\n"
        return await request(client, "http") == 200

    client, server, _ = await (mesh.pair() if protocol == "tcp" else mesh.pair(Backend().http))
    await client.route("backend", server.endpoint, protocol=protocol)
    memory = (client if side == "caller" else server).sidecar.context.memory
    neighbor = MemoryBudget()
    ProcessMemory(100_000).share([memory, neighbor])
    memory.hold(50_000)
    neighbor.hold(30_000)
    assert not await succeeds()
    memory.hold(-20_000)
    neighbor.hold(20_000)
    assert await succeeds()


_MARK = 4095
"""The ``max_streams`` of the cores that are to be freed."""


def _marked_in_memory() -> int:
    """Count marked cores and their sessions. Compiled classes take no weak references: the collector is asked."""
    cores = [each.core if isinstance(each, MuxSession) else each for each in gc.get_objects()]
    return sum(isinstance(core, MuxCore) and core.max_streams == _MARK for core in cores)


@with_mesh
async def test_a_lost_session_and_a_replaced_certificate_are_freed_without_the_collector(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    assert await client.ask() == b"hi\n"
    material, public = client.sidecar.config.material, server.sidecar._mesh
    assert material is not None
    assert public is not None
    context = weakref.ref(material.client_for(mux=True, http2=False))
    del material
    gc.collect()
    gc.disable()
    try:
        sessions = [*client.sidecar.context.pool._live, *public.sessions]
        assert len(sessions) == 2
        for session in sessions:
            session.core.max_streams = _MARK
        del sessions, session
        assert _marked_in_memory() == 2 * 2
        await client.push(leaf=mesh.ca.leaf("web", "web-1"))  # a session with the old certificate is retired
        await eventually(lambda: _marked_in_memory() == 0)
        assert await client.ask() == b"hi\n"
        await eventually(lambda: context() is None)
    finally:
        gc.enable()
