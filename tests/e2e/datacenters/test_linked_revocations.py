"""Linked clusters get every revocation, as changes. A limit is a finding on both sides, and never stops the roots."""

import asyncio
import shlex
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import pytest

from node.agent.proxy_config.leaf import SERIALS_MAX, LeafManager
from node.backend.interface import ViewEvent
from node.server.mesh_ca import linked_revocations, linked_trust
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.state import commands as c
from raftstate.state import published_trust
from raftstate.state.linked_trust import LinkedTrusts
from tests.support.datacenters.replication import lictor
from tests.support.nodes.federation import Datacenter, federation
from tests.support.nodes.peering import peer
from tests.support.nodes.released import PREVIOUS, REJECTED, Agent, agents, released
from tests.support.nodes.rolling_upgrade import finalize
from tests.support.promises import eventually
from tests.support.sidecars.linked_mesh import Workload

pytestmark = pytest.mark.slow

LINKS = pytest.mark.parametrize("link", ["federation", "peering"])
BEYOND_ONE_ROW = 1100
"""So many long revocations exceed what a cluster stores below level 11."""


@asynccontextmanager
async def linked(directory: Path, link: str = "peering", **options) -> AsyncIterator[tuple[Datacenter, Datacenter]]:
    """Yield the cluster that stores revocations, and the one that makes them."""
    async with federation(directory, datacenters=0) as fed:
        near = fed.add("dc1", **options)
        far = fed.add("dc2", **({"join": "dc1"} if link == "federation" else {"has_key": False}))
        await asyncio.gather(near.start(), far.start())
        if link == "peering":
            await peer(near, far, "near", "far")
        await eventually(lambda: trust_at(near))
        yield near, far


async def revoke(cluster: Datacenter, name: str) -> str:
    """Revoke a service, and return the warnings."""
    response = await cluster.request("PUT", "/v1/connect/revocations", {"Kind": "service", "Value": name})
    assert response.status == 200, response.text
    return response.headers.get("X-Lictor-Warning", "")


def long_name(number: int) -> str:
    return f"old-{number}-".ljust(250, "x")


async def revoke_many(cluster: Datacenter, count: int) -> None:
    commands = (c.Revoke("instance", long_name(number), "w" * 250) for number in range(count))
    await asyncio.gather(*map(cluster.backend().apply, commands))


async def trust_at(cluster: Datacenter) -> LinkedTrust | None:
    return next(iter((await cluster.backend().query("connect.linked_trust")).decode(list[LinkedTrust])), None)


async def until_stored(cluster: Datacenter, name: str, expected: bool = True) -> LinkedTrust:
    async def stored() -> LinkedTrust | None:
        trust = await trust_at(cluster)
        return trust if trust and any(row.value == name for row in trust.revocations) == expected else None

    return await eventually(stored)


async def until_root_arrives(near: Datacenter, far: Datacenter) -> None:
    root = await far.put("/v1/connect/ca/rotate")

    async def active_root() -> str:
        return trust.roots[0] if (trust := await trust_at(near)) else ""

    await eventually(active_root, equals=root["RootCert"])


async def until_findings(cluster: Datacenter, *expected: str) -> None:
    async def codes() -> list[str]:
        problems = (await cluster.get("/v1/mesh/status"))["Troubles"]
        return [row["Code"] for row in problems if row["Code"].startswith("revocations-")]

    await eventually(codes, equals=list(expected))


def revoked_at(workload: Workload) -> set[str]:
    return {row.value for trust in workload.config.linked_trust for row in trust.revocations}


@LINKS
async def test_one_more_revocation_costs_one_row_at_each_hop(
    tmp_path: Path, link: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with linked(tmp_path, link, clients=1) as (near, far), AsyncExitStack() as stack:
        api = await Workload(stack, near, "api", "client-1").start()
        await revoke_many(far, BEYOND_ONE_ROW)
        await eventually(lambda: len(revoked_at(api)), equals=BEYOND_ONE_ROW)

        read, written, sent = [], [], []
        leader = await near.leader()
        read_buckets, apply, unpack = (
            linked_revocations.RevocationCopier._read,
            leader.backend.apply,
            ViewEvent.unpack,
        )

        async def counted_read(self, buckets):
            read.extend(rows := await read_buckets(self, buckets))
            return rows

        def counted_apply(command, **options):
            written.append(command)
            return apply(command, **options)

        def counted_unpack(data):
            sent.append(len(data))
            return unpack(data)

        monkeypatch.setattr(linked_revocations.RevocationCopier, "_read", counted_read)
        monkeypatch.setattr(leader.backend, "apply", counted_apply)
        monkeypatch.setattr(ViewEvent, "unpack", counted_unpack)
        assert await revoke(far, "web") == ""
        await eventually(lambda: "web" in revoked_at(api))
        assert 0 < len(read) < 20
        assert [len(command.added) for command in written if isinstance(command, c.ChangeLinkedRevocations)] == [1]
        assert 0 < sum(sent) < 10_000

        await far.request("DELETE", "/v1/connect/revocations?kind=service&value=web")
        await eventually(lambda: "web" not in revoked_at(api))
        assert len(revoked_at(api)) == BEYOND_ONE_ROW
        await until_root_arrives(near, far)
        await until_findings(near)
        await until_findings(far)


async def test_the_total_is_a_finding_on_both_sides_and_does_not_stop_the_roots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (linked_revocations, published_trust):
        monkeypatch.setattr(module, "REVOCATION_BYTES_MAX", 20_000)
    async with linked(tmp_path) as (near, far):
        await revoke_many(far, 40)
        assert "peer near lacks some revocations of this cluster" in await revoke(far, "w" * 255)
        for cluster in (near, far):
            await until_findings(cluster, "revocations-too-many")
        report = await far.get("/v1/connect/enforcement?subject=revocations")
        assert (report["Verdict"], report["Problems"][0]["Reason"]) == ("not-enforced", "peer-limit")
        assert (await near.leader()).nodes.store.linked_revocations.by_cluster["peer:far"].size <= 20_000
        await until_root_arrives(near, far)

        for number in range(20):
            words = ("identity", "restore", "-service", "w" * 250, "-service-id", long_name(number))
            await lictor(far, shlex.join(words))
        for cluster in (near, far):
            await until_findings(cluster)
        store = (await near.leader()).nodes.store
        await eventually(lambda: len(store.linked_revocations.rows), equals=21)
        await until_stored(near, "w" * 255)


async def test_the_rate_is_a_finding_on_both_sides_and_only_delays_revocations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(linked_revocations, "BURST_BYTES", 10_000)
    monkeypatch.setattr(linked_revocations, "WRITE_BYTES_PER_S", 20_000)
    monkeypatch.setattr(linked_trust, "RECHECK_S", 0.5)
    async with linked(tmp_path) as (near, far):
        await revoke_many(far, 200)
        await asyncio.gather(*(until_findings(cluster, "revocations-too-fast") for cluster in (near, far)))
        await until_root_arrives(near, far)
        for cluster in (near, far):
            await until_findings(cluster)
        assert len((await until_stored(near, long_name(199))).revocations) == 200


async def test_revocations_of_expired_certificates_yield_only_when_room_is_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def serial(instance: int, age: int) -> str:
        return bytes([0x41, instance, age, *range(17)]).hex(":")

    async def serials_of(self: LeafManager, instance: str) -> dict[str, bool]:
        number = int(instance.removeprefix("checkout-"))
        return {serial(number, age): age > 0 or number == 0 for age in range(SERIALS_MAX)}

    async def revoke_instances(numbers: range) -> set[str]:
        for number in numbers:
            body = {"Kind": "node-instance", "Value": f"checkout-{number}", "Node": "server-1", "Reason": "retired"}
            await far.put("/v1/connect/revocations", body)
        await revoke(far, f"after-{numbers.stop}")
        await until_stored(near, f"after-{numbers.stop}")
        store = (await near.leader()).nodes.store
        published = (await far.leader()).nodes.store
        digests = published_trust.roots(published, "peer:near").value.revocation_digests
        await eventually(lambda: tuple(store.linked_revocations.by_cluster["peer:far"].digests), equals=digests)
        return {row.value for row in (await until_stored(near, f"after-{numbers.stop}")).revocations}

    monkeypatch.setattr(LeafManager, "serials_of", serials_of)
    for module in (linked_revocations, published_trust):
        monkeypatch.setattr(module, "REVOCATION_BYTES_MAX", 300_000)
    async with linked(tmp_path) as (near, far):
        assert len(await revoke_instances(range(20))) == 20 * SERIALS_MAX + 1
        serials = await revoke_instances(range(20, 40))
        assert {serial(number, 0) for number in range(1, 40)} <= serials
        assert {serial(39, age) for age in range(SERIALS_MAX)} <= serials
        assert serial(1, 1) not in serials
        rows = (await until_stored(near, "after-40")).revocations
        assert any(row.is_for("server-1", "checkout-0") for row in rows), "all of its certificates have expired"
        for cluster in (near, far):
            await until_findings(cluster)


async def test_an_unfinalized_peer_of_the_last_release_gets_all_revocations_once_it_is_upgraded(
    tmp_path: Path,
) -> None:
    with agents() as running:
        async with federation(tmp_path, datacenters=0) as fed:
            near, far = fed.add("dc1"), fed.add("dc2", has_key=False)
            await asyncio.gather(start_released(near, "server-1", running, tmp_path, REJECTED), far.start())
            await asyncio.to_thread(running["server-1"].end)
            await start_released(near, "server-1", running, tmp_path)
            await peer(near, far, "near", "far")
            async with AsyncExitStack() as stack:
                api = await Workload(stack, near, "api").start()
                assert await revoke(far, "early") == ""
                await eventually(lambda: revoked_at(api), equals={"early"})

            await revoke_many(far, BEYOND_ONE_ROW)
            assert "peer near may lack the newest revocations" in await revoke(far, "late")
            await until_findings(far, "revocations-need-upgrade")

            await asyncio.to_thread(running["server-1"].end)
            await near.start()
            await until_stored(near, "early")
            await until_findings(far)
            store = (await near.leader()).nodes.store
            await eventually(lambda: store.of(LinkedTrusts).rows["peer:far"].revocations, equals=())
            assert len((await until_stored(near, "late")).revocations) == BEYOND_ONE_ROW + 2


async def start_released(
    cluster: Datacenter, node: str, running: dict[str, Agent], directory: Path, release=PREVIOUS
) -> None:
    running[node] = Agent(released(release), directory / cluster.name / "cluster.toml", node)

    async def is_ready() -> bool:
        with suppress(aiohttp.ClientError):
            return "RootCert" in (await cluster.request("GET", "/v1/connect/ca/roots", node=node)).text
        return False

    await eventually(is_ready)


@LINKS
async def test_a_cluster_of_the_last_release_exchanges_revocations_until_it_is_upgraded(
    tmp_path: Path, link: str
) -> None:
    with agents() as running:
        async with federation(tmp_path, datacenters=0) as fed, AsyncExitStack() as stack:
            near = fed.add("dc1")
            far = fed.add("dc2", **({"join": "dc1"} if link == "federation" else {"has_key": False}))
            await asyncio.gather(near.start(), start_released(far, "server-1", running, tmp_path))
            if link == "peering":
                await peer(near, far, "near", "far")
            web = await Workload(stack, far, "web").start()
            await revoke(near, "from-new")
            await revoke(far, "from-old")
            await eventually(lambda: revoked_at(web), equals={"from-new"})
            await until_stored(near, "from-old")
            await until_root_arrives(near, far)
            assert (await near.get("/v1/mesh/status"))["Troubles"] == []

            await web.stop()
            await asyncio.to_thread(running["server-1"].end)
            await far.start()
            await finalize(far.backend())
            await revoke_many(near, BEYOND_ONE_ROW)
            await revoke(far, "upgraded")
            await until_stored(far, long_name(BEYOND_ONE_ROW - 1))
            await until_stored(near, "upgraded")
            await until_findings(near)


async def test_an_agent_of_the_last_release_gets_the_rows(tmp_path: Path) -> None:
    with agents() as running:
        async with federation(tmp_path, datacenters=0) as fed, AsyncExitStack() as stack:
            near, far = fed.add("dc1", clients=1), fed.add("dc2", has_key=False)
            await asyncio.gather(near.start("server-1"), far.start())
            await start_released(near, "client-1", running, tmp_path)
            await peer(near, far, "near", "far")
            api = await Workload(stack, near, "api", "client-1").start()
            await revoke(far, "web")
            await eventually(lambda: revoked_at(api), equals={"web"})
