"""After a recovery or an earlier restore, ``snapshot restore`` tells lost writes from the operator's own changes."""

import asyncio
import json
import shutil

import pytest

from cli.main import main
from node.server.membership.forced_recovery import RECOVERY_FILE, force_members, parse_peers
from raftstate.state.cluster_settings import stored_settings
from tests.support.nodes.federation import federation
from tests.support.promises import eventually

SERVER = "server-1"


class Operator:
    def __init__(self, dc, directory, capsys):
        self.dc = dc
        self.directory = directory
        self.capsys = capsys
        self.node = dc.config.node(SERVER)

    async def run(self, command, *words):
        self.capsys.readouterr()
        flags = ("-http-addr", self.node.http_endpoint, "-token", self.dc.token)
        assert await asyncio.to_thread(main, [*command.split(), *flags, *map(str, words)]) == 0
        return self.capsys.readouterr().err

    async def intend(self, source, action):
        await self.dc.put(f"/v1/connect/intentions/exact?source={source}&destination=api", {"Action": action})

    async def grant(self, name):
        """Create a policy, a token and an intention that allows. Return the token's accessor ID."""
        await self.dc.put("/v1/acl/policy", {"Name": name, "Rules": 'key "k" { policy = "read" }'})
        await self.intend(name, "allow")
        return (await self.dc.put("/v1/acl/token", {"Policies": [{"Name": name}]}))["AccessorID"]

    async def set_default(self, action):
        await self.run("settings set", "default_intention_policy", action)
        await self.await_settings()

    async def await_settings(self):
        stored = stored_settings(self.dc.servers[SERVER].core.store()).rows
        indexes = {row.modify_index for row in stored}

        async def has_reached_the_agent():
            return indexes <= {row["ClusterIndex"] for row in await self.dc.get("/v1/agent/settings")}

        await eventually(has_reached_the_agent)

    async def mark(self):
        """Remember the present state, to which `lose_writes` returns."""
        await self.run("snapshot save", self.directory / "older.snap")
        await self.dc.stop(SERVER)
        shutil.copytree(self.node.data_dir / "raft", self.directory / "raft")
        await self.dc.start(SERVER)

    async def lose_writes(self, how):
        await self.run("snapshot save", self.directory / "newer.snap")
        if how == "restore":
            await self.run("snapshot restore", self.directory / "older.snap")
            await self.await_settings()
            return
        await self.dc.stop(SERVER)
        raft = self.node.data_dir / "raft"
        raft.rename(self.directory / "lost")
        (self.directory / "raft").rename(raft)
        force_members(self.dc.config, self.node, parse_peers(SERVER, self.dc.config))
        if how == "recovery by 0.12.0":
            recovery = json.loads((raft / RECOVERY_FILE).read_text())
            (raft / RECOVERY_FILE).write_text(
                json.dumps({key: recovery[key] for key in ("Term", "Members", "ClusterId")})
            )
        await self.dc.start(SERVER)

    async def restore_newer(self):
        return await self.run("snapshot restore", self.directory / "newer.snap")


@pytest.fixture
async def operator(tmp_path, capsys):
    async with federation(tmp_path, datacenters=1, acl=True) as made:
        yield Operator(made["dc1"], tmp_path, capsys)


def commands_in(text):
    return sorted(line.strip() for line in text.splitlines() if line.startswith("  lictor "))


@pytest.mark.parametrize("how", ["recovery", "restore"])
async def test_only_the_changes_that_the_backup_has_not_seen_are_listed(operator, how):
    token = await operator.grant("early")
    policy = await operator.dc.put("/v1/acl/policy", {"Name": "widened", "Rules": ""})
    await operator.intend("late", "deny")
    await operator.set_default("deny")
    await operator.run("identity revoke", "-service", "batch")
    await operator.mark()

    await operator.grant("late")
    await operator.dc.put(f"/v1/acl/policy/{policy['ID']}", {"Name": "widened", "Rules": 'operator = "read"'})
    await operator.set_default("allow")
    await operator.run("identity restore", "-service", "batch")
    await operator.lose_writes(how)

    await operator.run("acl token delete", "-accessor-id", token)
    await operator.run("intentions delete", "-from", "early", "-to", "api")
    await operator.intend("cron", "deny")
    await operator.run("identity revoke", "-service", "leaked")
    said = await operator.restore_newer()
    assert commands_in(said) == [
        f"lictor acl token delete -accessor-id {token}",
        "lictor intentions create -replace -deny -from cron -to api",
        "lictor intentions delete -from early -to api",
    ]
    assert [row["Value"] for row in await operator.dc.get("/v1/connect/revocations")] == ["batch", "leaked"]
    if how == "restore":  # it may have taken those changes back on purpose
        dropped = said.partition("that an earlier restore has undone")[2]
        assert [
            name for name in ("policy/late", "policy/widened", "late => api", "default_") if name not in dropped
        ] == []
        assert not any(name in dropped for name in ("early", "cron", "leaked"))
    else:
        assert "widened" not in said
    assert "has also dropped the writes that followed the snapshot" in said

    await operator.set_default("deny")
    said = await operator.restore_newer()
    assert commands_in(said) == ["lictor settings set default_intention_policy deny"]
    assert "dropped" not in said


async def test_a_default_that_denies_again_after_the_recovery_is_listed(operator):
    await operator.set_default("allow")
    await operator.mark()
    await operator.set_default("deny")
    await operator.set_default("allow")
    await operator.lose_writes("recovery")
    await operator.set_default("deny")
    assert commands_in(await operator.restore_newer()) == ["lictor settings set default_intention_policy deny"]


async def test_without_the_recoverys_index_the_differences_are_only_named(operator):
    await operator.mark()
    token = await operator.grant("late")
    await operator.lose_writes("recovery by 0.12.0")
    said = await operator.restore_newer()
    assert not commands_in(said)
    assert f"token/{token}, policy/late, intention late => api. The differences are possibly lost writes" in said
