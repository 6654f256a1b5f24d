"""The caller's sidecar reports the calls that it rejects, since they never reach the destination's sidecar."""

import contextlib

import msgspec
import pytest

from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.proxy.traffic import CallerCounts, RefusalCause
from raftstate.model.rows.certificates import Revocation
from tests.support.http.sidecar_requests import get
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh
from tests.support.telemetry.metrics import refused
from tests.support.timing.loops import with_mesh

pytestmark = pytest.mark.slow


async def caller(mesh: Mesh) -> Member:
    return await mesh.member("web", "web-1", upstreams=("backend",))


async def ask(client: Member, protocol: str) -> None:
    """Make a call that fails."""
    if protocol == "http":
        assert await get(client, "/") == 503
    else:
        assert await client.ask() == b""


@pytest.mark.parametrize("protocol", ["tcp", "http"])
@with_mesh
async def test_calls_that_no_intention_allows_are_reported(mesh: Mesh, protocol: str) -> None:
    client = await caller(mesh)
    error = "upstream 'backend': on port 9090 there is api, and no intention lets web-1 reach it"
    await client.route("backend", service="", error=error, denied="api", protocol=protocol)
    await ask(client, protocol)
    await ask(client, protocol)
    (found,) = refused(client)
    assert (found.source, found.destination, found.refusals, found.calls) == ("web", "api", 2, 0)
    assert found.last_refusal > 0
    assert found.refused_by.reason == "denied"
    assert found.refused_by.text.endswith("backend resolves by port to api, but no intention allows web to call it.")


@with_mesh
async def test_a_missing_instance_that_was_dialed_directly_is_named(mesh: Mesh) -> None:
    name = "redis.virtual:bus/redis-3"
    client = await mesh.member("web", "web-1", upstreams=(name,))
    await client.route(name, service="redis", on_demand=True)
    (upstream,) = client.sidecar.upstreams.describe()
    assert upstream["error"] == "the instance redis-3 was dialed directly, and has no sidecar"
    await client.route(
        name, Endpoint("node", "127.0.0.1", (await mesh.app()).port, "redis", "redis-3"), on_demand=True
    )
    assert not client.sidecar.upstreams.describe()[0]["error"]


@pytest.mark.parametrize("protocol", ["tcp", "http", "http2"])
@with_mesh
async def test_missing_and_unreachable_instances_are_reported(mesh: Mesh, protocol: str) -> None:
    client = await caller(mesh)
    await client.route("backend", protocol=protocol)
    await ask(client, "http" if protocol == "http2" else protocol)
    (found,) = refused(client)
    assert (found.destination, found.refusals, found.refused_by.reason) == ("backend", 1, "unavailable")
    assert "backend has no instance" in found.refused_by.text
    closed = await mesh.app()
    await closed.stop()
    gone = Endpoint("node", "127.0.0.1", closed.port, "backend", "backend-1")
    await client.route("backend", gone, protocol=protocol)
    await ask(client, "http" if protocol == "http2" else protocol)
    (found,) = refused(client)
    assert found.refusals == 2
    assert str(closed.port) in found.refused_by.text


@with_mesh
async def test_a_revoked_identity_has_its_own_reason(mesh: Mesh) -> None:
    client = await caller(mesh)
    await client.route("backend", protocol="http")
    await client.revoke(Revocation("service", "web"))
    await ask(client, "http")
    assert refused(client)[0].refused_by.reason == "revoked"


@pytest.mark.parametrize("protocol", ["tcp", "http"])
@with_mesh
async def test_a_rejection_by_the_destination_is_counted_only_there(mesh: Mesh, protocol: str) -> None:
    client, server, app = await mesh.pair()
    await client.route("backend", server.endpoint, protocol=protocol)
    await server.push(intentions=())
    if protocol == "http":
        assert await get(client, "/") == 403
    else:
        assert await client.ask() == b""
    await eventually(lambda: any(counts.refusals for counts in server.sidecar.report().traffic))
    assert refused(client) == []
    await server.allow("web")
    await app.stop()
    await ask(client, protocol)
    assert refused(client) == [], "an app that is down is an error of the callee"


@with_mesh
async def test_the_local_app_is_not_reported_as_a_destination(mesh: Mesh) -> None:
    closed = await mesh.app()
    await closed.stop()
    client = await caller(mesh)
    await client.route("backend", service="web", loopback_port=closed.port)
    assert await client.ask() == b""
    assert refused(client) == []


@with_mesh
async def test_counts_are_summed_across_workers(mesh: Mesh) -> None:
    client = await mesh.member("web", "web-1", upstreams=("backend",), workers=2)
    await client.route("backend")
    for _ in range(6):
        with contextlib.suppress(ConnectionError):  # reset while it connects
            assert await client.ask() == b""
    group = client.group
    assert group is not None
    await group.stats()
    (found,) = group.report().traffic
    assert msgspec.structs.replace(found, last_refusal=0, refused_by=type(found.refused_by)()) == CallerCounts(
        "web",
        refusals=6,
        destination="backend",
        refusal_cause=RefusalCause("service backend has no instance", kind="no-instance"),
    )
