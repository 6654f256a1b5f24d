"""The caller's sidecar counts the requests that are lost on the way to the destination's sidecar, each once."""

import asyncio

import pytest
from msgspec.structs import replace

from proxy.clusters import reconnector
from proxy.errors import StreamClosed
from proxy.mux import watchdog
from tests.support.http.sidecar_requests import Backend, request
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh
from tests.support.sidecars.stalls import Path
from tests.support.telemetry.metrics import refused
from tests.support.timing.loops import with_mesh

CHECK_INTERVAL_S = 0.03


@pytest.fixture(autouse=True)
def short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "CHECK_INTERVAL_S", CHECK_INTERVAL_S)
    monkeypatch.setattr(watchdog, "PING_TIMEOUT_S", 0.05)
    monkeypatch.setattr(reconnector, "GRACE_S", 0.05)


async def connected(mesh: Mesh, protocol: str, backend: Backend) -> tuple[Member, Path]:
    app = await mesh.app(getattr(backend, protocol))
    server = await mesh.member("backend", "backend-1", port=app.port)
    await server.allow("web")
    path = Path(server)
    endpoint = replace(server.endpoint, port=(await mesh.app(path.relay)).port)
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    await client.route("backend", endpoint, protocol=protocol, config={"connect_timeout_ms": 300})
    return client, path


def counts(client: Member) -> tuple[int, int]:
    """Return the requests that the caller reports as sent to an instance, and as having reached none."""
    by_destination = client.sidecar.upstreams.by_name["backend"].http_counters.by_destination
    sent = sum(counters.counts("", "").requests for counters in by_destination.values())
    return sent, sum(row.refusals for row in refused(client))


@pytest.mark.parametrize("version", ["http", "http2"])
@with_mesh
async def test_requests_on_a_silent_path_are_counted_once(
    mesh: Mesh, version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "PING_TIMEOUT_S", 60.0)  # a stalled session would take no requests
    backend = Backend()
    client, path = await connected(mesh, version, backend)
    pool, upstream = client.sidecar.context.pool, client.sidecar.upstreams.by_name["backend"]
    delivered = asyncio.ensure_future(request(client, version, "POST", "/hang"))
    await eventually(backend.hung.is_set)
    await asyncio.sleep(2 * CHECK_INTERVAL_S)  # the start of a stall is known only to this precision
    assert await request(client, version) == 200

    path.passing.clear()
    lost = [asyncio.ensure_future(request(client, version, method)) for method in ("GET", "POST", "GET", "POST")]
    await eventually(lambda: upstream.router.limits.in_flight == 5)
    monkeypatch.setattr(watchdog, "PING_TIMEOUT_S", 0.05)
    await eventually(lambda: bool(pool.reconnector.unresponsive))
    for session in list(pool._live):
        session.kill(StreamClosed("does not respond to pings"))
    assert await asyncio.gather(delivered, *lost) == [502, 503, 502, 503, 502]
    assert counts(client) == (2, 4)
    assert refused(client)[0].refused_by.reason == "unavailable"


@pytest.mark.parametrize("version", ["http", "http2"])
@with_mesh
async def test_an_aborted_request_is_counted_only_on_a_silent_path(mesh: Mesh, version: str) -> None:
    backend = Backend()
    client, path = await connected(mesh, version, backend)
    upstream = client.sidecar.upstreams.by_name["backend"]

    async def disconnect(call: asyncio.Future[int]) -> None:
        for connection in list(upstream.connections):
            connection.terminate("closed")
        await asyncio.gather(call, return_exceptions=True)
        await eventually(lambda: upstream.router.limits.in_flight == 0)

    call = asyncio.ensure_future(request(client, version, path="/hang"))
    await eventually(backend.hung.is_set)
    await disconnect(call)
    assert counts(client) == (0, 0)

    path.passing.clear()
    call = asyncio.ensure_future(request(client, version))
    await eventually(lambda: bool(client.sidecar.context.pool.reconnector.unresponsive))
    await eventually(lambda: upstream.router.limits.in_flight == 1)
    await disconnect(call)
    assert counts(client) == (0, 1)


@with_mesh
async def test_a_request_on_a_session_that_was_replaced_is_counted(mesh: Mesh) -> None:
    client, path = await connected(mesh, "http", Backend())
    pool = client.sidecar.context.pool
    assert await request(client, "http") == 200
    (old_session,) = pool._live
    path.passing.clear()
    lost = asyncio.ensure_future(request(client, "http", "POST"))
    await eventually(lambda: bool(pool.reconnector.unresponsive))
    path.first_passing = 1
    path.passing.set()
    await eventually(lambda: not pool.reconnector.unresponsive)
    old_session.kill(StreamClosed("does not respond to pings"))
    assert (await lost, await request(client, "http")) == (502, 200)
    assert counts(client) == (2, 1)
