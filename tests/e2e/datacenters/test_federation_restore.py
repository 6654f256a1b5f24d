"""Snapshot restores in a federation: before and after joins, promotions and removals, and into rebuilt clusters."""

import asyncio
from pathlib import Path

import pytest

from tests.support.datacenters.replication import (
    FEDERATION,
    PRIMARY_IS_DC1,
    SETTINGS,
    defaults,
    lictor,
    reaches,
    responds,
)
from tests.support.nodes.federation import Datacenter, Federation, federation
from tests.support.promises import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
ENTRIES = "/v1/config/service-defaults"


async def names(datacenter: Datacenter) -> list[str]:
    return [row["Name"] for row in await datacenter.get(ENTRIES)]


async def discarded(datacenter: Datacenter) -> list[str]:
    return [row["Object"] for row in await datacenter.get(f"{FEDERATION}/discarded")]


async def test_a_restore_keeps_the_role_and_reports_what_replication_overwrites(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with federation(tmp_path, settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await dc2.put("/v1/config", defaults("old"))
        for datacenter in (dc1, dc2):
            await lictor(datacenter, f"snapshot save {tmp_path}/{datacenter.name}.snap")
        await lictor(dc2, "operator federation promote")
        await dc1.request("DELETE", f"{ENTRIES}/old")
        await dc1.put("/v1/config", defaults("new"))

        output = await lictor(dc1, f"snapshot restore {tmp_path}/dc1.snap")
        await responds(dc1, f"{ENTRIES}/new", 200)
        assert (await names(dc1), await discarded(dc1)) == (["new"], ["service-defaults old"])
        assert "replicates from dc2" in output

        assert "replicates" not in await lictor(dc2, f"snapshot restore {tmp_path}/dc2.snap")
        await responds(dc1, f"{ENTRIES}/old", 200)
        assert (await names(dc1), await names(dc2)) == (["old"], ["old"])
        assert (await reaches(dc2, "primary", "dc2"))["Epoch"] == 1
        assert caplog.text.count("dc2 was promoted") == 1


async def test_a_restore_in_a_replaced_primary_is_listed_as_discarded(tmp_path: Path) -> None:
    async with federation(tmp_path, settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await dc2.put("/v1/config", defaults("old"))
        backup = (await dc1.request("GET", "/v1/snapshot")).body
        await dc2.request("DELETE", f"{ENTRIES}/old")
        await dc1.stop()
        await lictor(dc2, "operator federation promote -force")
        (await dc2.leader()).faults.block(["*.dc1"])
        await dc1.start()
        await dc1.put("/v1/snapshot", backup)
        await fed.heal()
        await reaches(dc1, "replicating", "dc2")
        assert (await names(dc1), await discarded(dc1)) == ([], ["service-defaults old"])


async def test_a_restore_undoes_neither_a_join_nor_a_removal(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        dc1, dc2 = fed["dc1"], fed.add("dc2")
        await dc2.start()
        before_join = (await dc1.request("GET", "/v1/snapshot")).body
        await lictor(dc2, f"join -wan {dc1.config.servers()[0].rpc_endpoint}")
        before_removal = (await dc1.request("GET", "/v1/snapshot")).body
        await dc1.put("/v1/snapshot", before_join)
        assert await dc1.get("/v1/catalog/datacenters") == ["dc1", "dc2"]
        await dc2.stop()
        await lictor(dc1, "force-leave -wan dc2")
        await dc1.put("/v1/snapshot", before_removal)
        assert await dc1.get("/v1/catalog/datacenters") == ["dc1"]


async def rebuild(fed: Federation, name: str, like: Datacenter) -> Datacenter:
    """Start an empty cluster that has the cluster key of another one."""
    rebuilt = fed.add(f"rebuilt-{name}", name=name, settings=PRIMARY_IS_DC1)
    (rebuilt.config.tls_dir / "cluster.key").write_bytes((like.config.tls_dir / "cluster.key").read_bytes())
    await rebuilt.start()
    return rebuilt


async def test_the_documented_recovery_of_a_promoted_primary(tmp_path: Path) -> None:
    async with federation(tmp_path, settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await dc2.put("/v1/config", defaults("old"))
        await lictor(dc2, "operator federation promote")
        await lictor(dc2, f"snapshot save {tmp_path}/dc2.snap")
        await dc1.put("/v1/config", defaults("new"))
        await dc2.stop()
        rebuilt = await rebuild(fed, "dc2", like=dc2)
        assert "join -wan" in await lictor(rebuilt, f"snapshot restore -foreign {tmp_path}/dc2.snap")
        await lictor(dc1, "force-leave -wan dc2")
        await lictor(rebuilt, f"join -wan {dc1.config.servers()[0].rpc_endpoint}")
        assert (await reaches(dc1, "blocked", "dc2"))["Conflicts"] == ["service-defaults new"]
        await lictor(dc1, "operator federation replicate -replace")
        assert (await names(dc1), await discarded(dc1)) == (["old"], ["service-defaults new"])


@pytest.mark.parametrize("promoted", ["dc2", "dc3"])
async def test_a_primary_rebuilt_from_before_its_promotion_does_not_overwrite_a_newer_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, promoted: str
) -> None:
    monkeypatch.setattr("node.multicluster.replication.replicator.HANDOVER_S", 0.0)
    monkeypatch.setattr("node.multicluster.replication.promotion.FAILING_S", 0.0)
    async with federation(tmp_path, datacenters=3, settings=SETTINGS) as fed:
        dc2, dc3 = fed["dc2"], fed["dc3"]
        await dc2.put("/v1/config", defaults("revoked"))
        await responds(dc3, f"{ENTRIES}/revoked", 200)
        await lictor(dc2, f"snapshot save {tmp_path}/dc2.snap")
        await fed["dc1"].stop()
        await lictor(dc2, "force-leave -wan dc1")
        await lictor(dc2, "operator federation promote")
        await reaches(dc3, "replicating", "dc2")
        await dc3.request("DELETE", f"{ENTRIES}/revoked")
        await dc2.stop()
        rebuilt = await rebuild(fed, "dc2", like=dc2)
        await lictor(rebuilt, f"snapshot restore -foreign {tmp_path}/dc2.snap")
        await lictor(dc3, "force-leave -wan dc2")
        await lictor(rebuilt, f"join -wan {dc3.config.servers()[0].rpc_endpoint}")

        async def names_the_cause() -> bool:
            return "older than its promotion" in await lictor(dc3, "operator federation status")

        await eventually(names_the_cause)
        if promoted == "dc2":
            await lictor(rebuilt, "operator federation promote")
            assert (await reaches(dc3, "blocked", "dc2"))["Conflicts"] == ["service-defaults revoked (deleted here)"]
            assert "federation promote -datacenter dc3" in await lictor(dc3, "operator federation status")
            assert "federation promote -datacenter dc3" in await lictor(
                dc3, "operator federation replicate", fails=True
            )
        await lictor(dc3, "operator federation promote -force")
        await reaches(rebuilt, "replicating", "dc3")
        assert (await names(rebuilt), await names(dc3)) == ([], [])


async def test_the_primary_stays_the_primary_with_the_snapshot_of_a_secondary(tmp_path: Path) -> None:
    async with federation(tmp_path, settings=SETTINGS) as fed:
        await fed["dc2"].put("/v1/config", defaults("old"))
        backup = (await fed["dc2"].request("GET", "/v1/snapshot")).body
        rebuilt = await rebuild(fed, "dc1", like=fed["dc2"])
        await rebuilt.put("/v1/snapshot?foreign=true", backup)
        assert (await rebuilt.get(FEDERATION))["Replication"]["State"] == "primary"
        assert await names(rebuilt) == ["old"]

        async def accepts_writes() -> bool:
            return (await rebuilt.request("PUT", "/v1/config", defaults("new"))).status == 200

        await eventually(accepts_writes)


async def test_a_restore_ends_blocking_queries_on_a_client_agent(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1, clients=1) as fed:
        dc1 = fed["dc1"]
        await dc1.put("/v1/kv/key", b"old")
        backup = (await dc1.request("GET", "/v1/snapshot")).body
        await dc1.put("/v1/kv/key", b"new")
        index = (await dc1.request("GET", "/v1/kv/key")).headers["X-Consul-Index"]
        blocked = asyncio.create_task(dc1.request("GET", f"/v1/kv/key?raw&index={index}", node="client-1"))

        async def is_waiting() -> bool:
            cached = dc1.backend("client-1").cache.peek("kv.get", {"key": "key"})
            return cached is not None and cached.waiters > 0 and cached.result is not None

        await eventually(is_waiting)
        await dc1.put("/v1/snapshot", backup)
        assert (await blocked).text == "old"


async def test_a_restore_ends_cached_blocking_queries(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1, clients=1) as fed:
        dc1, path = fed["dc1"], "/v1/health/service/db?cached"
        instance = {"Node": "host", "Service": {"Service": "db"}}
        await dc1.put("/v1/catalog/register", instance | {"Address": "192.0.2.1"})
        backup = (await dc1.request("GET", "/v1/snapshot")).body
        await dc1.put("/v1/catalog/register", instance | {"Address": "192.0.2.2"})
        index = (await dc1.request("GET", path, node="client-1")).headers["X-Consul-Index"]
        blocked = asyncio.create_task(dc1.request("GET", f"{path}&index={index}&wait=3s", node="client-1"))
        await dc1.put("/v1/snapshot", backup)
        response = await blocked
        assert response.json()[0]["Node"]["Address"] == "192.0.2.1"
        assert int(response.headers["X-Consul-Index"]) < int(index)
