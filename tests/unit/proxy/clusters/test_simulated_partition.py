"""A simulated partition stops a sidecar's calls to the instances on some nodes, as a real one would."""

import asyncio

import pytest
from msgspec.structs import replace

from proxy.clusters import reconnector
from proxy.mux import watchdog
from raftstate.model.proxy.host_partition import is_cut_off
from raftstate.model.proxy.sidecar import Endpoint
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import Member, Mesh, hang_up, naming
from tests.support.timing.loops import with_mesh

SILENCE_S = 0.15


@pytest.fixture(autouse=True)
def short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(watchdog, "PING_TIMEOUT_S", 0.1)
    monkeypatch.setattr(reconnector, "GRACE_S", 0.1)


async def backend(mesh: Mesh, node: str, lines: list[bytes] | None = None) -> Endpoint:
    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            lines.append(line)
            writer.write(line)

    app = await mesh.app(naming(node) if lines is None else record)
    server = await mesh.member("backend", f"backend-{node}", port=app.port)
    await server.allow("web")
    return replace(server.endpoint, node=node)


async def caller(mesh: Mesh, *endpoints: Endpoint) -> Member:
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    await client.route("backend", *endpoints)
    return client


@pytest.mark.parametrize("is_open", [True, False])
@with_mesh
async def test_no_data_crosses_until_the_partition_ends(mesh: Mesh, is_open: bool) -> None:
    lines: list[bytes] = []
    client = await caller(mesh, await backend(mesh, "far", lines))
    if not is_open:
        await client.push(cut_off=("far",))
    reader, writer = await client.dial()
    if is_open:
        writer.write(b"before\n")
        assert await reader.readline() == b"before\n"
        await client.push(cut_off=("far",))

    writer.write(b"during\n")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.readline(), SILENCE_S)
    assert b"during\n" not in lines

    await client.push(cut_off=())
    assert await reader.readline() == b"during\n"
    await hang_up(writer)


@with_mesh
async def test_the_sidecar_finds_the_instances_on_its_side(mesh: Mesh) -> None:
    client = await caller(mesh, await backend(mesh, "near"), await backend(mesh, "far"))
    responses = set()
    while len(responses) < 2:
        responses.add(await client.ask())

    await client.push(cut_off=("far",))
    in_a_row = 0
    async with asyncio.timeout(PATIENCE_S):
        while in_a_row < 10:
            try:
                assert await asyncio.wait_for(client.ask(), SILENCE_S) == b"near\n"
                in_a_row += 1
            except TimeoutError:
                in_a_row = 0


def test_a_node_of_another_datacenter_is_not_its_local_namesake() -> None:
    local = Endpoint("client-1", "127.0.0.1", 20000, "api", "api-1")
    remote = replace(local, cluster="dc2")
    assert [is_cut_off(item, ["client-1"]) for item in (local, remote)] == [True, False]
    assert [is_cut_off(item, ["client-1.dc2"]) for item in (local, remote)] == [False, True]
