"""Calls and sessions leak no memory in a sidecar, and buffering for slow readers is bounded."""

from __future__ import annotations

import asyncio
import gc
import weakref

from proxy.admission.call import Call
from proxy.clusters.app_channel import AppChannel
from proxy.mux.core import MuxCore, MuxStream
from proxy.mux.session import MuxSession
from proxy.router import tcp as tcp_call
from tests.support.loops import with_mesh
from tests.support.sidecars import Mesh, until


@with_mesh
async def test_many_idle_connections(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    held = []
    for _ in range(1000):
        held.append(await client.dial())
    pair = server.sidecar.metrics.pair("inbound", "web", "backend")
    await until(lambda: pair.active == 1000)
    for reader, writer in held[::100]:
        writer.write(b"still there\n")
        assert await reader.readline() == b"still there\n"
    for _, writer in held:
        writer.close()
    await until(lambda: pair.active == 0)


@with_mesh
async def test_client_that_vanishes_frees_everything(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    for _ in range(20):
        _, writer = await client.dial()
        writer.write(b"hello\n")
        writer.transport.abort()
    await until(lambda: client.sidecar.live_calls() == server.sidecar.live_calls() == 0)
    assert all(not session.core.streams for session in server.sidecar._mesh.sessions)  # type: ignore[union-attr]


@with_mesh
async def test_a_finished_call_leaks_nothing(mesh: Mesh) -> None:
    kinds = (MuxStream, tcp_call.TcpCall, tcp_call.AppConnection, Call, AppChannel)

    def alive() -> int:
        gc.collect()
        return sum(isinstance(each, kinds) for each in gc.get_objects())

    client, server, _ = await mesh.pair()
    assert await client.ask() == b"hi\n"
    await until(lambda: client.sidecar.live_calls() == server.sidecar.live_calls() == 0)
    before = alive()
    for _ in range(30):
        assert await client.ask() == b"hi\n"
    await server.push(intentions=())
    for _ in range(5):
        assert await client.ask() == b""
    await until(lambda: client.sidecar.live_calls() == server.sidecar.live_calls() == 0)
    await until(lambda: alive() <= before)
    assert len(server.sidecar.context.tasks) <= 4


@with_mesh
async def test_total_buffering_for_slow_readers_is_bounded(mesh: Mesh) -> None:
    async def flood(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.readline() == b"flood\n":
            while True:
                writer.write(b"x" * 65536)
                await writer.drain()
        writer.write(b"quick\n")

    client, _, _ = await mesh.pair(flood)
    memory = client.sidecar.context.memory
    memory.limit = 1024 * 1024
    slow = [await client.dial() for _ in range(12)]
    for _, writer in slow:
        writer.write(b"flood\n")
        # The kernel must not take it all: this is about what we hold.
        writer.transport.pause_reading()  # type: ignore[attr-defined]
    await until(lambda: memory.overruns >= 3)
    assert memory.used <= memory.limit + 512 * 1024
    for _, writer in slow:
        writer.transport.abort()
    await until(lambda: memory.used == 0)
    assert await client.ask(b"now\n") == b"quick\n"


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
        await until(lambda: _marked_in_memory() == 0)
        assert await client.ask() == b"hi\n"
        await until(lambda: context() is None)
    finally:
        gc.enable()
