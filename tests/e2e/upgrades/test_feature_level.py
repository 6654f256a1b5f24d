"""The feature level of a cluster in which one server responds like the previous release."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import FinalizeUpgrade
from node.errors import Refused
from node.server.backend.feature_level import HOLD_S, FeatureLevel
from raftstate.model.levels import LEVEL
from raftstate.state import commands as c
from raftstate.state.levels import HOLD_KEY, KEY, remaining_hold_s
from tests.support.api.local_backend import LocalBackend
from tests.support.nodes.cluster import Cluster, cluster
from tests.support.promises import PATIENCE_S, eventually
from tests.support.state.newer import new_field

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def made_up_field() -> Iterator[None]:
    with new_field(LEVEL):
        yield


class Older:
    """Servers that support only the previous level, by name."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *names: str) -> None:
        self.names = set(names)
        known = FeatureLevel.supported_level

        async def answer(level: FeatureLevel, params: dict[str, Any]) -> int:
            if level._replica.id in self.names:
                return LEVEL - 1
            return await known(level, params)

        monkeypatch.setattr(FeatureLevel, "supported_level", answer)


async def raised(running: Cluster) -> None:
    await eventually(lambda: all(server.level.current == LEVEL for server in running.servers.values()))


async def test_a_new_cluster_accepts_new_level_writes_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine, the loop that all these nodes share can stall for longer than a server waits for its peers.
    for name in ("peers.DIAL_TIMEOUT_S", "peers.CALLER_WAIT_S", "feature_level.QUERY_TIMEOUT_S"):
        monkeypatch.setattr(f"node.server.backend.{name}", PATIENCE_S)
    async with cluster(tmp_path, servers=3, clients=1) as running:
        backends = [node.backend for node in (*running.servers.values(), *running.clients.values())]
        for number, backend in enumerate(backends):
            (await backend.apply(c.KVSet(f"k{number}", b"", flags=7))).unwrap()
        await raised(running)


async def test_a_new_clusters_first_write_has_the_current_level(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.server.backend.feature_level.CHECK_INTERVAL_S", 3600)
    async with cluster(tmp_path, servers=3) as running:
        leader = await running.leader()
        assert leader.level.current == LEVEL
        first = min(leader.core.store().kv.rows.values(), key=lambda row: row.create_index)
        assert first.key == KEY


async def test_new_level_writes_wait_for_the_last_server_and_name_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    older = Older(monkeypatch, "server-1", "server-2", "server-3")
    async with cluster(tmp_path, servers=3, clients=1) as running:
        last = (await running.follower()).node.name
        older.names = {last}
        nodes = (*running.servers.values(), *running.clients.values())
        new = c.KVSet("new", b"", flags=7)
        for backend in (node.backend for node in nodes):
            with pytest.raises(
                Refused, match=rf"^flags cannot be stored yet, .*: {last} runs an older release\. Upg"
            ):
                await backend.apply(new)
            (await backend.apply(c.KVSet("old", b"1"))).unwrap()
        assert {server.level.current for server in running.servers.values()} == {LEVEL - 1}
        older.names.clear()
        (await nodes[-1].backend.apply(new)).unwrap()
        await raised(running)


async def test_an_older_server_that_responds_is_not_admitted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    older = Older(monkeypatch)
    async with cluster(tmp_path, servers=2) as running:
        await raised(running)
        leader = await running.leader()
        other = (await running.follower()).node
        older.names = {other.name}
        with pytest.raises(Refused, match=f"{other.name} runs an older release of Lictor"):
            await leader.backend.operator("raft.add_peer", {"id": other.name, "address": other.rpc_endpoint})


async def test_an_unresponsive_server_blocks_new_level_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    older = Older(monkeypatch, "server-1", "server-2", "server-3")
    async with cluster(tmp_path, servers=3) as running:
        gone = (await running.follower()).node.name
        await running.stop_server(gone)
        older.names.clear()
        leader = await running.leader()
        with pytest.raises(Refused, match=f"{gone} does not respond"):
            await leader.backend.apply(c.KVSet("new", b"", flags=7))
        await leader.backend.operator("raft.remove_peer", {"id": gone})
        (await leader.backend.apply(c.KVSet("new", b"", flags=7))).unwrap()


async def test_restoring_a_newer_backup_also_waits_for_the_last_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    older = Older(monkeypatch, "server-1", "server-2", "server-3")
    async with cluster(tmp_path, servers=3) as running:
        leader = await running.leader()
        newer = LocalBackend()
        with pytest.raises(Refused, match=r"^this backup cannot be stored yet, .*server-. runs an older release"):
            await leader.backend.snapshot_restore(newer.snapshot_save(), foreign=True)
        older.names.clear()
        await leader.backend.snapshot_restore(newer.snapshot_save(), foreign=True)
        await raised(running)


async def test_an_older_server_prevents_finalizing_and_restarts_the_hold(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    older = Older(monkeypatch, "server-1", "server-2", "server-3")
    async with cluster(tmp_path, servers=3) as running:
        leader, last = await running.leader(), (await running.follower()).node.name
        older.names = {last}
        (await leader.backend.apply(c.KVSet(HOLD_KEY, b"60"))).unwrap()
        with pytest.raises(Refused, match=f"cannot be finalized yet, .*: {last} runs an older release"):
            await call_operator(leader.backend, FinalizeUpgrade())
        await eventually(lambda: remaining_hold_s(leader.nodes.store) is None)
        older.names.clear()
        await eventually(lambda: remaining_hold_s(leader.nodes.store) == HOLD_S)
        with pytest.raises(Refused, match=r"^this backup cannot be stored yet, .*lictor upgrade -finalize"):
            await leader.backend.snapshot_restore(LocalBackend().snapshot_save(), foreign=True)
        assert leader.level.current == LEVEL - 1
