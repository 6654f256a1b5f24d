"""Calls that an instance cannot accept are retried on another instance, or fail."""

import asyncio

import pytest

from proxy.router import tcp as tcp_call
from tests.support.promises import PATIENCE_S, eventually, promptly
from tests.support.sidecars.agentless import Mesh, echo, hang_up, naming
from tests.support.timing.loops import with_mesh


@with_mesh
async def test_app_that_is_down_is_retried_on_the_other_instance(mesh: Mesh) -> None:
    up, down = await mesh.app(naming("up")), await mesh.app(naming("down"))
    one = await mesh.member("backend", "backend-1", port=up.port)
    two = await mesh.member("backend", "backend-2", port=down.port)
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    for server in (one, two):
        await server.allow("web")
    await client.route("backend", one.endpoint, two.endpoint)
    assert {await client.ask() for _ in range(20)} == {b"up\n", b"down\n"}
    await down.stop()
    assert [await client.ask() for _ in range(20)] == [b"up\n"] * 20


@with_mesh
async def test_killed_sidecar_is_retried_on_the_other_instance(mesh: Mesh) -> None:
    apps = [await mesh.app(naming(name)) for name in ("one", "two")]
    servers = [
        await mesh.member("backend", f"backend-{number}", port=app.port) for number, app in enumerate(apps, start=1)
    ]
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    for server in servers:
        await server.allow("web")
    await client.route("backend", *[server.endpoint for server in servers])
    assert {await client.ask() for _ in range(20)} == {b"one\n", b"two\n"}
    await servers[1].stop()
    assert [await client.ask() for _ in range(20)] == [b"one\n"] * 20


@with_mesh
async def test_instance_that_denies_is_retried_on_one_that_allows(mesh: Mesh) -> None:
    apps = [await mesh.app(naming(name)) for name in ("one", "two")]
    servers = [
        await mesh.member("backend", f"backend-{number}", port=app.port) for number, app in enumerate(apps, start=1)
    ]
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    await servers[0].allow("web")
    await client.route("backend", *[server.endpoint for server in servers])
    assert [await client.ask() for _ in range(10)] == [b"one\n"] * 10


@with_mesh
async def test_deregistered_instance_loses_its_calls(mesh: Mesh) -> None:
    client, _, _ = await mesh.pair()
    reader, writer = await client.talk()
    await client.route("backend")
    with pytest.raises(ConnectionError):
        async with promptly():
            await reader.read()
    await hang_up(writer)


@with_mesh
async def test_a_deregistered_instance_closes_its_inbound_calls_itself(mesh: Mesh) -> None:
    """Whoever calls may not know of it: another mesh's proxy, or one whose agent is away."""
    client, server, _ = await mesh.pair()
    behind = await mesh.app(echo)
    far = await mesh.member("far", "far-1", port=behind.port)
    await far.allow("backend")
    server_calls = await mesh.member("backend", "backend-2", upstreams=("far",))
    await server_calls.route("far", far.endpoint)
    reader, writer = await client.dial()
    own_reader, own_writer = await server_calls.dial("far")
    for r, w in ((reader, writer), (own_reader, own_writer)):
        w.write(b"one\n")
        assert await r.readline() == b"one\n"
    for each in (server, server_calls):
        await each.push(registered=False)
    with pytest.raises(ConnectionError):
        async with promptly():
            await reader.read()
    assert await client.ask() == b""
    assert not server.sidecar.ready
    own_writer.write(b"two\n")
    assert await own_reader.readline() == b"two\n", "what its app calls goes on"
    await server.push(registered=True)
    assert server.sidecar.ready
    async with asyncio.timeout(10):
        while await client.ask() != b"hi\n":
            pass
    assert 'lictor_cut_total{direction="inbound",reason="deregistered"} 1' in server.sidecar.metrics.render()
    for w in (writer, own_writer):
        await hang_up(w)


@with_mesh
async def test_upstream_in_error_closes_at_once(mesh: Mesh, caplog: pytest.LogCaptureFixture) -> None:
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    await client.route("backend", error="no service is named backend")
    for _ in range(3):
        assert await client.ask() == b""
    lines = [record.getMessage() for record in caplog.records if "no service is named backend" in record.getMessage()]
    assert len(lines) == 1


@with_mesh
async def test_a_full_session_causes_another_to_be_opened(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    client.sidecar.context.pool._max_streams = 10
    held = [await client.dial() for _ in range(25)]
    for reader, writer in held:
        writer.write(b"hello\n")
        assert await asyncio.wait_for(reader.readline(), PATIENCE_S) == b"hello\n"
    assert len(server.sidecar._mesh.sessions) == 3  # type: ignore[union-attr]
    for _, writer in held:
        await hang_up(writer)


@with_mesh
async def test_an_unresponsive_instance_times_out(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer that takes the session and then no stream: what was not sent yet goes elsewhere, the rest is closed."""
    monkeypatch.setattr(tcp_call, "ACCEPT_TIMEOUT_S", 0.2)
    client, server, _ = await mesh.pair()
    server.answer_no_stream()
    assert await client.ask(b"lost\n") == b""
    await eventually(lambda: client.sidecar.live_calls() == 0)
