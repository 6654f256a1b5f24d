"""With default settings, real sidecars send few calls to an instance that is slow, hangs or closes connections."""

import asyncio
import contextlib
import re

import pytest

from tests.support.http.filter import simple
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import Mesh, hang_up, naming
from tests.support.timing.loops import with_mesh
from tests.support.traffic.instances import Stage
from tests.support.traffic.management import ask, get

pytestmark = pytest.mark.slow


async def until_avoided(stage, call):
    """Call until 30 calls in a row reach the good instance, and return the reason that the sidecar reports."""
    streak = 0
    async with asyncio.timeout(PATIENCE_S):
        while streak < 30 or not (reported := stage.client.sidecar.upstreams.report().ejected):
            streak = streak + 1 if b"good" in await call() else 0
    assert [(item.instance, item.cause) for item in reported] == [("bad", "deprioritized")]
    assert reported[0].node
    return reported[0].reason


async def with_delayed_instance(mesh, delay_s):
    async def delayed(*arguments):
        await asyncio.sleep(delay_s)
        await simple(b"bad")(*arguments)

    stage = Stage(mesh)
    await stage.server("backend", "good")
    await stage.server("backend", "good-too")
    await stage.server("backend", "bad", answer=delayed)
    await stage.caller()
    return stage


@with_mesh
async def test_a_slow_instance(mesh: Mesh) -> None:
    async def call():
        return (await ask(stage.client, get()))[0][2]

    stage = await with_delayed_instance(mesh, 0.3)
    assert "it responds in" in await until_avoided(stage, call)


@with_mesh
async def test_an_instance_whose_clients_give_up(mesh: Mesh) -> None:
    async def call():
        connection = await stage.client.dial()
        body = b""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.3):
                body = (await ask(stage.client, get(), on=connection))[0][2]
        await hang_up(connection[1])
        return body

    stage = await with_delayed_instance(mesh, 3600)
    assert re.search("does not respond to them|of them fail", await until_avoided(stage, call))


@with_mesh
async def test_a_tcp_instance_that_closes_without_responding(mesh: Mesh) -> None:
    async def close(reader, writer):
        writer.close()

    stage = Stage(mesh)
    stage.entries.clear()
    await stage.add("backend", "good", "", (await mesh.app(naming("good"))).port)
    await stage.add("backend", "bad", "", (await mesh.app(close)).port)
    await stage.caller()
    assert "of them fail" in await until_avoided(stage, stage.client.ask)


@with_mesh
async def test_a_tcp_instance_that_hangs_and_never_closes(mesh: Mesh) -> None:
    resumed = asyncio.Event()

    async def hang(reader, writer):
        await resumed.wait()
        writer.close()

    async def call():
        reader, writer = await stage.client.dial()
        writer.write(b"hello\n")
        reply = b""
        with contextlib.suppress(TimeoutError):
            reply = await asyncio.wait_for(reader.read(100), 0.3)
        writer.close()
        return reply

    stage = Stage(mesh)
    stage.entries.clear()
    await stage.add("backend", "good", "", (await mesh.app(naming("good"))).port)
    await stage.add("backend", "bad", "", (await mesh.app(hang)).port)
    await stage.caller()
    try:
        assert "of them fail" in await until_avoided(stage, call)
    finally:
        resumed.set()


@with_mesh
async def test_a_pool_fills_although_one_tcp_instance_rejects_connections_with_a_message(mesh: Mesh) -> None:
    async def greet(reader, writer):
        writer.write(b"good\n")
        await reader.read()
        writer.close()

    async def reject(reader, writer):
        await asyncio.sleep(0.03)  # too slowly to look wrong
        writer.write(b"starting\n")
        writer.close()

    stage = Stage(mesh)
    stage.entries.clear()
    await stage.add("backend", "good", "", (await mesh.app(greet)).port)
    await stage.add("backend", "bad", "", (await mesh.app(reject)).port)
    await stage.caller()
    pool = []
    try:
        for _ in range(20):
            reader, writer = await stage.client.dial()
            if await reader.readline() == b"good\n":
                pool.append(writer)
            else:
                await hang_up(writer)
        assert len(pool) >= 9
    finally:
        for writer in pool:
            await hang_up(writer)
