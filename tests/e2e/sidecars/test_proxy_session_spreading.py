"""On a distant path, calls get sessions of their own, within limits."""

import asyncio

import pytest

from proxy.clusters import session_group, session_policy, session_pool
from tests.support.http.sidecar_requests import Backend, request
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh, hang_up
from tests.support.timing.loops import with_mesh


@pytest.fixture(autouse=True)
def everything_is_distant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_group, "DISTANT_S", 0.0)
    monkeypatch.setattr(session_policy, "BUSY_HANDSHAKE_S", 60.0)


@pytest.mark.parametrize("version", ["http", "http2"])
@with_mesh
async def test_pooled_requests_move_to_a_free_session_which_closes_when_unused(mesh: Mesh, version: str) -> None:
    backend = Backend()
    client, server, _ = await mesh.pair(getattr(backend, version))
    await client.route("backend", server.endpoint, protocol=version)
    pool = client.sidecar.context.pool
    hanging = asyncio.ensure_future(request(client, version, path="/hang"))
    await eventually(backend.hung.is_set)
    assert await request(client, version) == 200
    await eventually(lambda: len(pool._live) == 2)
    for _ in range(5):
        assert await request(client, version) == 200
    first, extra = pool._live
    assert (first.core.calls, extra.core.calls, extra.core.newest_stream) == (1, 0, 1)

    pool.sweep()
    pool.sweep()
    client.sidecar.upstreams.tick(0.0, sweep=True)
    await eventually(lambda: list(pool._live) == [first])
    hanging.cancel()
    await asyncio.gather(hanging, return_exceptions=True)


@pytest.mark.parametrize(
    ("module", "name", "limit"), [(session_policy, "DISTANT_SESSIONS", 3), (session_pool, "EXTRA_SESSIONS_MAX", 2)]
)
@with_mesh
async def test_the_number_of_sessions_is_bounded(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, module: object, name: str, limit: int
) -> None:
    monkeypatch.setattr(module, name, limit)
    client, _, _ = await mesh.pair()
    pool = client.sidecar.context.pool
    writers = []
    for _ in range(9):
        writers.append((await client.talk())[1])
        await eventually(lambda: not pool._pending_extra)
    assert [(row["streams"], row["spread"]) for row in pool.describe()] == [(3, "distance")] * 3
    for writer in writers:
        await hang_up(writer)
