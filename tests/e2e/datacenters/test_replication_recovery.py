"""Replication after a datacenter has lost some of its history, or has to compare all of its global objects."""

import shutil

from node.multicluster.replication import source
from node.server.membership.forced_recovery import force_members, parse_peers
from tests.support.datacenters.replication import FEDERATION, SETTINGS, defaults, lictor, reaches, responds
from tests.support.nodes.federation import federation

ENTRIES = "/v1/config/service-defaults"


async def test_a_secondary_follows_a_primary_whose_disk_was_rolled_back(tmp_path):
    async with federation(tmp_path / "federation", servers=1, settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        data_dir = dc1.config.node("server-1").data_dir
        await dc1.put("/v1/config", defaults("revoked"))
        await dc1.stop()
        shutil.copytree(data_dir, tmp_path / "disk")
        await dc1.start()
        await dc1.put("/v1/config", defaults("lost"))
        await responds(dc2, f"{ENTRIES}/lost", 200)
        replicated_index = (await reaches(dc2, "replicating"))["ReplicatedIndex"]
        await dc2.stop()
        await dc1.stop()
        shutil.rmtree(data_dir)
        shutil.copytree(tmp_path / "disk", data_dir)
        await dc1.start()
        await dc1.request("DELETE", f"{ENTRIES}/revoked")
        while dc1.servers["server-1"].replica.applied_index <= replicated_index:
            await dc1.put("/v1/kv/padding", b"")
        await dc1.put("/v1/config", defaults("last"))
        await dc2.start()
        await responds(dc2, f"{ENTRIES}/last", 200)
        assert [entry["Name"] for entry in await dc2.get(ENTRIES)] == ["last"]


async def test_a_deletion_that_a_recovered_primary_has_lost_blocks_replication(tmp_path):
    async with federation(tmp_path / "federation", settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        node = dc1.config.node("server-1")
        await dc1.put("/v1/config", defaults("revoked"))
        await responds(dc2, f"{ENTRIES}/revoked", 200)
        await dc1.stop()
        shutil.copytree(node.data_dir, tmp_path / "survivor")
        await dc1.start()
        await dc1.request("DELETE", f"{ENTRIES}/revoked")
        await responds(dc2, f"{ENTRIES}/revoked", 404)
        await dc1.stop()
        shutil.rmtree(node.data_dir)
        shutil.copytree(tmp_path / "survivor", node.data_dir)
        force_members(dc1.config, node, parse_peers("server-1", dc1.config))
        await dc1.start()
        await lictor(dc2, "force-leave -wan dc1")
        await lictor(dc1, f"join -wan {dc2.config.node('server-1').rpc_endpoint}")
        assert (await reaches(dc2, "blocked"))["Conflicts"] == ["service-defaults revoked (deleted here)"]
        assert await dc2.get(ENTRIES) == []


async def test_a_primary_that_has_forgotten_its_promotion_replicates_again(tmp_path):
    async with federation(tmp_path / "federation", settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        data_dir = dc1.config.node("server-1").data_dir
        await reaches(dc2, "replicating")
        await dc1.stop()
        shutil.copytree(data_dir, tmp_path / "disk")
        await dc1.start()
        for promoted, other in ((dc2, dc1), (dc1, dc2)):
            await lictor(promoted, "operator federation promote")
            await reaches(other, "replicating", promoted.name)
        await dc1.stop()
        shutil.rmtree(data_dir)
        shutil.copytree(tmp_path / "disk", data_dir)
        await dc1.start()
        await dc1.put("/v1/config", defaults("afterwards"))
        await responds(dc2, f"{ENTRIES}/afterwards", 200)
        assert (await reaches(dc1, "primary"))["Epoch"] == 2


async def test_a_promotion_does_not_transfer_identical_objects_again(tmp_path, monkeypatch):
    async with federation(tmp_path, acl=True, settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await dc1.put("/v1/acl/token", {})
        await dc1.put("/v1/config", defaults("web"))
        await responds(dc2, f"{ENTRIES}/web", 200, token=dc1.token)
        sent, page = [], source.Source._page

        def record(*arguments):
            sent.extend((result := page(*arguments)).changes)
            return result

        monkeypatch.setattr(source.Source, "_page", record)
        await dc2.put(f"{FEDERATION}/promote", token=dc1.token)
        assert (await reaches(dc1, "replicating", "dc2"))["LastErrorMessage"] == ""
        assert sent == []
