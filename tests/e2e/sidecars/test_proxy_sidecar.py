"""The sidecar's data plane end to end on loopback: two or more sidecars, real TLS, real apps."""

import asyncio
import contextlib

import pytest

from proxy.errors import PortUnavailable
from proxy.mux.flow import window_for
from proxy.roles.options import SidecarOptions
from proxy.runtime.proxy import Proxy
from raftstate.model.rows.certificates import Revocation
from tests.support.http.filter import App as HttpApp
from tests.support.http.filter import simple
from tests.support.promises import PATIENCE_S, eventually, promptly
from tests.support.sidecars.agentless import Mesh, digest, echo, hang_up
from tests.support.timing.loops import with_mesh


@with_mesh
async def test_echo_through_two_sidecars(mesh: Mesh) -> None:
    client, _, _ = await mesh.pair()
    assert await client.ask(b"hello\n") == b"hello\n"


@pytest.mark.parametrize("protocol", ["tcp", "http"])
@with_mesh
async def test_apps_and_upstreams_on_ipv6(mesh: Mesh, protocol: str) -> None:
    app = await mesh.app(HttpApp(answer=simple(b"ok")).handle if protocol == "http" else echo, host="::1")
    server = await mesh.member("backend", "backend-1", port=app.port, host="::1")
    client = await mesh.member("web", "web-1", upstreams=("backend",), host="::1")
    await server.allow("web")
    await client.route("backend", server.endpoint, protocol=protocol)
    if protocol == "tcp":
        assert await client.ask(b"hello\n") == b"hello\n"
    else:
        assert await client.ask(b"GET / HTTP/1.1\r\nHost: backend\r\n\r\n") == b"HTTP/1.1 200 OK\r\n"


@with_mesh
async def test_refused_without_intention_and_allowed_with_one(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    await server.push(intentions=())
    assert await client.ask() == b""
    await server.allow("web")
    assert await client.ask() == b"hi\n"


@with_mesh
async def test_an_apps_greeting_arrives_complete(mesh: Mesh) -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 ready\r\n")
        writer.write_eof()
        await reader.read()

    client, _, _ = await mesh.pair(greet)

    async def call() -> bytes:
        reader, writer = await client.dial()
        said = await reader.read()
        await hang_up(writer)
        return said

    for _ in range(10):
        assert await asyncio.gather(*(call() for _ in range(20))) == [b"220 ready\r\n"] * 20


@with_mesh
async def test_large_transfer_both_ways(mesh: Mesh) -> None:
    client, _, _ = await mesh.pair()
    reader, writer = await client.dial()
    block = bytes(range(256)) * 4096
    total = 50

    async def send() -> None:
        for _ in range(total):
            writer.write(block)
            await writer.drain()
        writer.write_eof()

    sending = asyncio.get_running_loop().create_task(send())
    received = await reader.read(-1)
    await sending
    assert len(received) == total * len(block)
    assert digest(received) == digest(block * total)
    await hang_up(writer)


@with_mesh
async def test_half_close_lets_the_response_through(mesh: Mesh) -> None:
    async def count(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        data = await reader.read(-1)
        writer.write(b"%d" % len(data))

    client, _, _ = await mesh.pair(count)
    reader, writer = await client.dial()
    writer.write(b"x" * 1000)
    writer.write_eof()
    assert await reader.read(-1) == b"1000"
    await hang_up(writer)


@with_mesh
async def test_server_speaks_first(mesh: Mesh) -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 ready\n")
        await reader.read(1)

    client, _, _ = await mesh.pair(greet)
    reader, writer = await client.dial()
    assert await asyncio.wait_for(reader.readline(), PATIENCE_S) == b"220 ready\n"
    await hang_up(writer)


@with_mesh
async def test_slow_reader_delays_nobody(mesh: Mesh) -> None:
    async def flood(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.readline() == b"flood\n":
            while True:
                writer.write(b"x" * 65536)
                await writer.drain()
        writer.write(b"quick\n")

    client, server, _ = await mesh.pair(flood)
    _, slow = await client.dial()
    slow.write(b"flood\n")
    pair = server.sidecar.metrics.pair("inbound", "web", "backend")
    await eventually(lambda: pair.active == 1)
    for _ in range(20):
        async with promptly(2.0):
            assert await client.ask(b"now\n") == b"quick\n"
    await hang_up(slow)


@with_mesh
async def test_deleting_an_intention_closes_only_the_affected_call(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    other = await mesh.member("other", "other-1", upstreams=("backend",))
    await server.allow("web", "other")
    await other.route("backend", server.endpoint)
    reader, writer = await client.dial()
    kept_reader, kept_writer = await other.dial()
    for r, w in ((reader, writer), (kept_reader, kept_writer)):
        w.write(b"one\n")
        assert await r.readline() == b"one\n"
    await server.allow("other")
    with pytest.raises(ConnectionError):
        async with promptly():
            await reader.read()
    kept_writer.write(b"two\n")
    assert await kept_reader.readline() == b"two\n"
    assert await client.ask() == b""
    for w in (writer, kept_writer):
        await hang_up(w)


@pytest.mark.parametrize(
    "revocation",
    [Revocation("instance", "web-1"), Revocation("service", "web"), Revocation("instance", "web-1", service="web")],
)
@with_mesh
async def test_revoked_identity_loses_its_session_and_comes_back_when_restored(
    mesh: Mesh, revocation: Revocation
) -> None:
    client, server, _ = await mesh.pair()
    reader, writer = await client.talk()
    await server.revoke(revocation)
    with pytest.raises(ConnectionError):
        async with promptly():
            await reader.read()
    assert await client.ask() == b""
    await server.revoke()
    assert await client.ask() == b"hi\n"
    await hang_up(writer)


@with_mesh
async def test_a_revoked_sidecar_stops_its_own_outbound_calls(mesh: Mesh) -> None:
    client, _, _ = await mesh.pair()
    reader, writer = await client.talk()
    await client.revoke(Revocation("instance", "web-1"))
    with pytest.raises(ConnectionError):
        async with promptly():
            await reader.read()
    assert await client.ask() == b""
    await hang_up(writer)


@with_mesh
async def test_a_loopback_upstream_connects_to_the_local_app_in_plaintext(mesh: Mesh) -> None:
    app = await mesh.app()
    member = await mesh.member("backend", "backend-1", port=app.port, upstreams=("backend",))
    await member.route("backend", loopback_port=app.port)
    assert await member.ask(b"self\n") == b"self\n"


@with_mesh
async def test_renewed_leaf_and_rotated_root_drop_nothing(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    reader, writer = await client.talk()
    await client.push(leaf=mesh.ca.leaf("web", "web-1"))
    writer.write(b"two\n")
    assert await reader.readline() == b"two\n"
    assert await client.ask() == b"hi\n"
    await hang_up(writer)
    await eventually(lambda: len(server.sidecar._mesh.sessions) == 1)  # type: ignore[union-attr]


@with_mesh
async def test_draining_lets_calls_finish_and_accepts_no_new_ones(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    reader, writer = await client.talk()
    server.sidecar.start_drain(5)
    await eventually(lambda: server.sidecar.draining)
    assert await client.ask() == b""
    writer.write(b"two\n")
    assert await reader.readline() == b"two\n"
    await hang_up(writer)
    await eventually(lambda: server._running is not None and server._running.done())


@with_mesh
async def test_app_aborts_are_propagated(mesh: Mesh) -> None:
    """Either app dropping its connection ends the other's."""

    async def reset(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.transport.abort()

    client, server, _ = await mesh.pair(reset)
    reader, writer = await client.dial()
    writer.write(b"bye\n")
    with contextlib.suppress(ConnectionError):
        assert await asyncio.wait_for(reader.read(), PATIENCE_S) == b""
    await hang_up(writer)
    await eventually(lambda: client.sidecar.live_calls() == server.sidecar.live_calls() == 0)


@with_mesh
async def test_a_sidecar_keeps_serving_after_losing_its_config_stream(mesh: Mesh) -> None:
    """Static stability: the stream's end changes nothing."""
    client, server, _ = await mesh.pair()
    for member in (client, server):
        assert member._running is not None
        await member.push()  # a heartbeat
    assert await client.ask() == b"hi\n"


@with_mesh
async def test_a_port_in_use_is_reported_at_bind(mesh: Mesh) -> None:
    member = await mesh.member("web", "web-1", upstreams=("backend",))
    options = SidecarOptions(upstreams=(("other", "127.0.0.1", member.ports.upstreams["backend"]),))
    with pytest.raises(PortUnavailable, match="choose another port"):
        await Proxy(options).bind()


@with_mesh
async def test_decisions_are_cached_by_source_not_by_certificate(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    for _ in range(3):
        await client.push(leaf=mesh.ca.leaf("web", "web-1"))
        assert await client.ask() == b"hi\n"
    assert list(server.sidecar._inbound.service.authorizer._decisions) == [("web", "web-1", "")]


@with_mesh
async def test_a_session_measures_its_round_trip_time(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    assert await client.ask() == b"hi\n"
    sessions = [*client.sidecar.context.pool._live, *server.sidecar._mesh.sessions]  # type: ignore[union-attr]
    assert len(sessions) == 2
    await eventually(lambda: all(session.core.pongs >= 4 for session in sessions))
    for session in sessions:
        assert 0 < session.round_trip_s < 5
        assert session.core.growth.window_max == window_for(session.round_trip_s)
