"""An upgrade can be rolled back until it is finalized."""

import asyncio
import json
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cli.main import main
from node.errors import Refused
from node.server.backend import feature_level
from raftstate.model.levels import LEVEL
from raftstate.replica.snapshots import SnapshotManager
from raftstate.state import commands as c
from raftstate.state.kv import SMALL_TREE_KEYS_MAX
from raftstate.state.levels import HOLD_KEY, KEY, remaining_hold_s
from tests.support.nodes.cluster import Cluster, make_config
from tests.support.nodes.federation import Datacenter, federation
from tests.support.nodes.released import PREVIOUS, Agent, agents, released
from tests.support.nodes.rolling_upgrade import NAMES, NEW, finalize, require_refusal, writing
from tests.support.promises import PATIENCE_S, eventually
from tests.support.state.newer import new_field, new_kind

pytestmark = pytest.mark.slow


@pytest.mark.smoke
async def test_no_write_is_lost_in_an_upgrade_a_rollback_and_another_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree = released()
    needs_finalizing = PREVIOUS.level < LEVEL
    running = Cluster(make_config(tmp_path, 3, 1))
    servers = running.servers
    needs_snapshot = SnapshotManager._needs_snapshot
    monkeypatch.setattr(  # so that the last release has to read this one's snapshots
        SnapshotManager,
        "_needs_snapshot",
        lambda self, core: needs_snapshot(self, core) or core.applied > self.index + 40,
    )

    async def more_writes() -> None:
        count = len(written)
        await eventually(lambda: len(written) > count + 5)

    async def upgrade() -> None:
        """These servers do not repair themselves: a start fails if it takes the last release's files for damage."""
        for name in NAMES:
            await asyncio.to_thread(old.pop(name).end, signal.SIGKILL if name == NAMES[0] else signal.SIGTERM)
            replica = (await running.start_server(name)).replica
            await eventually(lambda replica=replica: replica.leader)
            await more_writes()
        if needs_finalizing:
            await eventually(lambda: all(remaining_hold_s(server.nodes.store) for server in servers.values()))
            with pytest.raises(Refused, match="run `lictor upgrade -finalize`"):
                await client.apply(NEW, timeout_s=PATIENCE_S)
        assert not any(server.replica.failure for server in servers.values())

    with agents() as old, new_field(PREVIOUS.level + 1), new_kind(PREVIOUS.level + 1):
        try:
            old |= {name: Agent(tree, running.config.path, name) for name in NAMES}
            await eventually(lambda: all('msg="ready:' in agent.log.read_text() for agent in old.values()))
            client = (await running.start_client("client-1")).backend
            async with writing(client, "kept") as written:
                await more_writes()
                await upgrade()
                for number in range(SMALL_TREE_KEYS_MAX + 1):
                    (await client.apply(c.KVSet(f"tree/{number}"), timeout_s=PATIENCE_S)).unwrap()
                deletion = await client.apply(c.KVDeleteTree("tree/"), timeout_s=PATIENCE_S)
                await eventually(
                    lambda: all(item.replica.status().snapshot_index >= deletion.index for item in servers.values())
                )
                for name in NAMES:
                    await running.stop_server(name)
                    agent = old[name] = Agent(tree, running.config.path, name)
                    await eventually(lambda log=agent.log: log.read_text().count('msg="ready:') == 2)
                    await more_writes()
                await upgrade()
            await finalize(client)
            if needs_finalizing:
                (await client.apply(NEW, timeout_s=PATIENCE_S)).unwrap()
            keys = set((await client.query("kv.keys", {"prefix": ""}, mode="consistent")).value)
            assert set(written) <= keys
            assert not any(key.startswith("tree/") for key in keys)
        finally:
            await asyncio.gather(*(node.stop() for node in (*running.clients.values(), *servers.values())))


async def test_a_lower_level_refuses_a_single_server_once_it_is_finalized(tmp_path: Path) -> None:
    tree = released()
    running = Cluster(make_config(tmp_path, 1, 0))
    name = NAMES[0]
    for starts in (1, 2):
        with agents() as old:
            log = old.setdefault(name, Agent(tree, running.config.path, name)).log
            await eventually(lambda log=log, starts=starts: log.read_text().count('msg="ready:') == starts)
        server = await running.start_server(name)
        try:
            await eventually(lambda server=server: remaining_hold_s(server.nodes.store) and server.duties.leading)
            if starts == 2:
                await finalize(server.backend)
        finally:
            await running.stop_server(name)
    await require_refusal(tree, running.config, name)


@pytest.fixture
async def upgraded(tmp_path: Path) -> AsyncIterator[Datacenter]:
    """A server that has just started with the state of the last release."""
    async with federation(tmp_path, datacenters=0) as fed:
        datacenter = fed.add("dc1")
        await datacenter.start()
        leader = await datacenter.leader()
        await eventually(lambda: leader.level.current == LEVEL)
        for command in (c.KVDelete(HOLD_KEY), c.KVSet(KEY, b"%d" % (LEVEL - 1))):
            (await leader.backend.apply(command)).unwrap()
        await datacenter.stop()
        await datacenter.start()
        leader = await datacenter.leader()
        await eventually(lambda: remaining_hold_s(leader.nodes.store) == feature_level.HOLD_S)
        yield datacenter


async def test_status_shows_the_window_until_a_command_ends_it(
    upgraded: Datacenter, capsys: pytest.CaptureFixture[str]
) -> None:
    async def lictor(*arguments: str) -> str:
        await asyncio.to_thread(main, [*arguments, "-http-addr", upgraded.config.node("server-1").http_endpoint])
        return capsys.readouterr().out

    assert "rolled back for about 7 more days" in await lictor("status")
    with new_field(LEVEL):
        rejection = await upgraded.request("PUT", "/v1/kv/new?flags=1", "value")
        assert (rejection.status, "lictor upgrade -finalize" in rejection.text) == (409, True)
        assert json.loads(await lictor("upgrade", "-finalize", "-json")) == {"Changed": True, "FeatureLevel": LEVEL}
        await upgraded.put("/v1/kv/new?flags=1", "value")
    assert "No changes" in await lictor("upgrade", "-finalize")
    assert "rolled back" not in await lictor("status")


async def test_the_hold_counts_down_and_ends(upgraded: Datacenter, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = await upgraded.leader()
    monkeypatch.setattr(feature_level, "CHECK_INTERVAL_S", 0.01)
    (await leader.backend.apply(c.KVSet(HOLD_KEY, b"%d" % (2 * feature_level.HOLD_STEP_S)))).unwrap()
    for steps in (2, 1):
        await eventually(lambda steps=steps: leader.level._counted_hold_s == steps * feature_level.HOLD_STEP_S)
        assert leader.level.current == LEVEL - 1
        leader.level._counted_at -= feature_level.HOLD_STEP_S
    await eventually(lambda: leader.level.current == LEVEL)
