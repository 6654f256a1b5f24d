"""Calls leave a path that stops delivering packets, and the calls in flight on it survive."""

import asyncio
import socket

import pytest
from msgspec.structs import replace

from proxy.clusters import reconnector, session_pool
from proxy.clusters.gateway_dialer import Via
from proxy.errors import ConnectFailed
from proxy.mux import watchdog
from proxy.mux.session import KEEPALIVE_S, MuxSession
from proxy.net.small_segments import has_small_segments
from raftstate.model.proxy.sidecar import key_of
from raftstate.model.rows.mesh_gateway import REMOTE, GatewayPath, RoutedName
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.agentless import Member, Mesh, hang_up, naming
from tests.support.sidecars.stalls import Path
from tests.support.timing.loops import with_mesh

LEAVE_S = 5.0
"""Less than the accept timeout and the keepalive, which would also end the use of a path."""


@pytest.fixture(autouse=True)
def short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "CHECK_INTERVAL_S", 0.1)
    monkeypatch.setattr(watchdog, "PING_TIMEOUT_S", 0.2)
    monkeypatch.setattr(reconnector, "GRACE_S", 0.2)


async def backend(mesh: Mesh, name: str) -> Path:
    server = await mesh.member("backend", name, port=(await mesh.app(naming(name))).port)
    await server.allow("web")
    path = Path(server)
    path.endpoint = replace(server.endpoint, port=(await mesh.app(path.relay)).port)
    return path


async def caller(mesh: Mesh, near: Path, *others: Path) -> Member:
    """Return a sidecar that prefers ``near``."""
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    endpoints = (near.endpoint, *(replace(path.endpoint, node="far") for path in others))
    await client.route("backend", *endpoints)
    balancer = client.sidecar.upstreams.by_name["backend"].cluster.balancer
    balancer.options = balancer.options._replace(prefer_node="node")
    return client


async def until_served_by(client: Member, name: bytes) -> None:
    """Make calls, each of which gives up soon, until one reaches this instance."""
    async with asyncio.timeout(LEAVE_S):
        while True:
            try:
                if await asyncio.wait_for(client.ask(), 0.3) == name + b"\n":
                    return
            except TimeoutError:
                pass


@with_mesh
async def test_calls_leave_a_silent_path_and_return(mesh: Mesh) -> None:
    near, far = await backend(mesh, "near"), await backend(mesh, "far")
    client = await caller(mesh, near, far)
    reader, writer = await client.dial()
    writer.write(b"before\n")
    assert await reader.readline() == b"near\n"

    near.passing.clear()
    writer.write(b"in flight\n")
    await until_served_by(client, b"far")
    assert {await client.ask() for _ in range(10)} == {b"far\n"}
    (ejected,) = client.sidecar.upstreams.report().ejected
    assert (ejected.instance, ejected.cause) == ("near", "unresponsive")

    near.passing.set()
    assert await asyncio.wait_for(reader.readline(), LEAVE_S) == b"near\n"
    await until_served_by(client, b"near")
    await hang_up(writer)


@with_mesh
async def test_the_only_instance_keeps_its_calls_during_a_pause(mesh: Mesh, caplog: pytest.LogCaptureFixture) -> None:
    near = await backend(mesh, "near")
    client = await caller(mesh, near)
    assert await client.ask() == b"near\n"
    near.passing.clear()
    first = asyncio.ensure_future(client.ask())
    await eventually(lambda: bool(client.sidecar.context.pool.reconnector.unresponsive))
    assert "ejected" not in caplog.text
    second = asyncio.ensure_future(client.ask())
    await eventually(lambda: client.sidecar.live_calls() == 2)
    near.passing.set()
    assert [await first, await second] == [b"near\n"] * 2


@with_mesh
async def test_a_silent_peer_gets_one_handshake_however_many_calls_wait(mesh: Mesh) -> None:
    near = await backend(mesh, "near")
    client = await caller(mesh, near)
    pool, key = client.sidecar.context.pool, key_of(near.endpoint)
    session = await pool.connect(key)
    near.passing.clear()
    session._keepalive()
    await eventually(lambda: bool(pool.reconnector.unresponsive))
    for _ in range(3):
        with pytest.raises(ConnectFailed, match=r"did not respond in 0\.2 s"):
            await pool.connect(key, 0.2)
    assert near.connections == 2

    waiting = asyncio.ensure_future(pool.connect(key, LEAVE_S))
    near.passing.set()
    await waiting
    assert await asyncio.gather(*(client.ask() for _ in range(10))) == [b"near\n"] * 10
    assert near.connections == 2


@with_mesh
async def test_a_held_call_outlasts_the_handshake_of_an_earlier_one(mesh: Mesh) -> None:
    near = await backend(mesh, "near")
    pool, key = (await caller(mesh, near)).sidecar.context.pool, key_of(near.endpoint)
    session = await pool.connect(key)
    near.passing.clear()
    session._keepalive()
    await eventually(lambda: bool(pool.reconnector.unresponsive))
    pool._peers[key].policy.refund_replacement(through_gateways=False)
    first = asyncio.ensure_future(pool.connect(key, 1.0))
    await eventually(lambda: pool._peers[key].dialing is not None)
    held = asyncio.ensure_future(pool.connect(key, PATIENCE_S))
    with pytest.raises(ConnectFailed, match="did not respond"):
        await first
    await eventually(lambda: pool._peers[key].dialing is None)
    near.passing.set()
    assert isinstance(await held, MuxSession)


@with_mesh
async def test_the_second_handshake_with_a_busy_peer_outlasts_the_calls(mesh: Mesh) -> None:
    near = await backend(mesh, "near")
    client = await caller(mesh, near)
    pool, key = client.sidecar.context.pool, key_of(near.endpoint)
    near.passing.clear()
    for _ in range(4):
        with pytest.raises(ConnectFailed, match=r"did not respond in 0\.3 s"):
            await pool.connect(key, 0.3)
    near.passing.set()
    assert await client.ask() == b"near\n"
    assert near.connections == 2


@with_mesh
async def test_calls_fail_at_once_when_a_busy_peer_has_stopped(mesh: Mesh) -> None:
    near = await backend(mesh, "near")
    pool = (await caller(mesh, near)).sidecar.context.pool
    with socket.create_server(("127.0.0.1", 0)) as never_accepts:
        key = key_of(replace(near.endpoint, port=never_accepts.getsockname()[1]))
        for _ in range(2):
            with pytest.raises(ConnectFailed, match="did not respond"):
                await pool.connect(key, 0.2)
    with pytest.raises(ConnectFailed, match="cannot be reached"):
        await pool.connect(key, LEAVE_S)


@with_mesh
async def test_each_dead_connection_is_replaced(mesh: Mesh) -> None:
    near = await backend(mesh, "near")
    client = await caller(mesh, near)
    assert await client.ask() == b"near\n"
    for _ in range(2):
        near.first_passing = near.connections
        await until_served_by(client, b"near")


@with_mesh
async def test_a_stalled_session_is_replaced_through_another_gateway(mesh: Mesh) -> None:
    one = await backend(mesh, "near")
    other = Path(mesh.members[0])
    gateways = {("127.0.0.1", one.endpoint.port): one, ("127.0.0.1", (await mesh.app(other.relay)).port): other}
    pool, key = (await caller(mesh, one)).sidecar.context.pool, key_of(one.endpoint)
    via = Via("dc2", GatewayPath(REMOTE, "dc2", tuple(gateways)), RoutedName("route", "dc2"))
    old = await pool.connect(key, via=via)
    (used,) = (path for path in gateways.values() if path.connections)
    used.passing.clear()
    old._keepalive()
    await eventually(lambda: pool.ready(key) not in (old, None), LEAVE_S)
    assert (one.connections, other.connections) == (1, 1), "the silent gateway is not tried first"


@with_mesh
async def test_after_a_connect_timeout_no_call_tests_the_path(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_pool, "SLOW_FAILURE_S", 0.1)
    near, far = await backend(mesh, "near"), await backend(mesh, "far")
    client = await caller(mesh, near, far)
    pool = client.sidecar.context.pool
    near.passing.clear()
    with pytest.raises(ConnectFailed):
        await pool.connect(key_of(near.endpoint), 0.2)
    await eventually(lambda: bool(pool.reconnector.unresponsive))
    assert await asyncio.wait_for(client.ask(), LEAVE_S / 2) == b"far\n"

    await client.route("backend", far.endpoint)
    assert not pool.reconnector.keys, "a deregistered instance is not retried"


@pytest.mark.parametrize(("config", "limit_s"), [({}, 120), ({"peer_timeout_ms": 600_000}, 600)])
@with_mesh
async def test_a_silent_session_lasts_until_the_peer_timeout(
    mesh: Mesh, config: dict[str, int], limit_s: int
) -> None:
    client, _, _ = await mesh.pair()
    await client.push(self=replace(client.sidecar.config.self, config=config))
    _, writer = await client.talk()
    (session,) = client.sidecar.context.pool._live
    for _ in range(round(limit_s / KEEPALIVE_S)):
        session._keepalive()
    assert session.core.streams
    session._keepalive()
    assert session.closed
    await hang_up(writer)


@with_mesh
async def test_a_call_during_a_stall_waits_for_a_new_session_with_small_packets(mesh: Mesh) -> None:
    near = await backend(mesh, "near")
    client = await caller(mesh, near)
    assert await client.ask() == b"near\n"
    pool = client.sidecar.context.pool
    old = pool.ready(key_of(near.endpoint))
    near.first_passing = near.connections
    near.passing.clear()
    old._keepalive()
    await eventually(lambda: old.is_stalled)
    call = asyncio.ensure_future(client.ask())
    await eventually(lambda: pool._peers[key_of(near.endpoint)]._changed is not None)
    near.passing.set()
    assert await call == b"near\n"
    assert has_small_segments(list(pool._live)[-1]._transport._tcp._fd)


async def with_overdue_ping(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> tuple[Path, Member, MuxSession, asyncio.Future[bytes]]:
    """Silence a session that has one call in flight. The watchdog does not notice that."""
    monkeypatch.setattr(watchdog, "CHECK_INTERVAL_S", 600)
    near = await backend(mesh, "near")
    client = await caller(mesh, near)
    assert await client.ask() == b"near\n"
    (session,) = client.sidecar.context.pool._live
    near.passing.clear()
    in_flight = asyncio.ensure_future(client.ask())
    await eventually(lambda: session.core.newest_stream > 1 and not session.takes_calls())
    return near, client, session, in_flight


@with_mesh
async def test_a_short_pause_holds_calls_without_a_handshake(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_pool, "HOLD_S", 600)
    near, client, session, in_flight = await with_overdue_ping(mesh, monkeypatch)
    newest = session.core.newest_stream
    held = asyncio.ensure_future(client.ask())
    await eventually(lambda: client.sidecar.context.pool._peers[key_of(near.endpoint)]._changed is not None)
    assert session.core.newest_stream == newest
    near.passing.set()
    assert await asyncio.gather(in_flight, held) == [b"near\n"] * 2
    assert near.connections == 1


@with_mesh
async def test_a_held_call_uses_a_new_session(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    near, client, _, in_flight = await with_overdue_ping(mesh, monkeypatch)
    near.first_passing = near.connections
    near.passing.set()
    assert await client.ask() == b"near\n"
    assert near.connections == 2
    assert not in_flight.done(), "it may have arrived, so it is not sent again"
    in_flight.cancel()


@with_mesh
async def test_a_longer_pause_leaves_no_small_segments(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    near, client, session, in_flight = await with_overdue_ping(mesh, monkeypatch)
    pool = client.sidecar.context.pool
    peer = pool._peers[key_of(near.endpoint)]
    held = asyncio.ensure_future(client.ask())
    await eventually(lambda: near.connections == 2)
    assert peer.segment_size.is_small
    near.passing.set()
    assert await asyncio.gather(in_flight, held) == [b"near\n"] * 2
    await eventually(lambda: peer.dialing is None and list(pool._live) == [session])
    assert not peer.segment_size.is_small


@with_mesh
async def test_an_overdue_ping_alone_fails_no_call(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    near, client, session, in_flight = await with_overdue_ping(mesh, monkeypatch)
    assert await client.sidecar.context.pool.connect(key_of(near.endpoint), 0.05) is session
    near.passing.set()
    assert await in_flight == b"near\n"
