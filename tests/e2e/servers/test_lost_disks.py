"""Servers that lose their disks: the cluster keeps its state, or reports how to recover."""

import asyncio
import logging
import shutil
from pathlib import Path

import pytest

from cli.main import main
from node.errors import NodeError
from node.server.membership.forced_recovery import force_members, parse_peers
from raftstate.errors import RaftError
from raftstate.state.commands import KVSet
from raftstate.state.machine import StateMachine
from raftstate.storage.archive import SnapshotReader
from raftstate.storage.snapshot_format import SnapshotDecoder
from tests.support.nodes.cluster import Cluster, cluster
from tests.support.promises import eventually

pytestmark = pytest.mark.slow

NAMES = ("server-1", "server-2", "server-3")
KEYS = 20


async def write(running: Cluster) -> str:
    """Write some keys, have every server apply them, and return the id of the authority's root."""
    leader = await running.leader()
    for number in range(KEYS):
        (await leader.backend.apply(KVSet(f"k/{number}", b"x"))).unwrap()
    await eventually(
        lambda: all(one.replica.applied_index >= leader.replica.applied_index for one in running.servers.values())
    )
    roots = (await leader.backend.query("connect.roots")).value
    return str(roots["ActiveRootID"])


async def lose_disks(running: Cluster, lost: tuple[str, ...]) -> None:
    """Stop all servers at once, and empty the data directories of some."""
    await asyncio.gather(*(running.stop_server(name) for name in list(running.servers)))
    for name in lost:
        shutil.rmtree(running.config.node(name).data_dir)


async def check_whole(running: Cluster, root: str) -> None:
    """Every server votes and has all keys, under the same authority."""
    leader = await running.leader()

    def all_vote() -> bool:
        return [one.voter for one in leader.replica.members()] == [True] * len(NAMES)

    await eventually(all_vote)
    for server in running.servers.values():
        await eventually(lambda server=server: server.replica.applied_index >= leader.replica.applied_index)
        keys = (await server.backend.query("kv.keys", {"prefix": "k/"}, mode="stale")).value
        assert len(keys) == KEYS
        roots = (await server.backend.query("connect.roots")).value
        assert roots["ActiveRootID"] == root


@pytest.mark.parametrize("order", [NAMES, NAMES[::-1]], ids=["empty first", "empty last"])
async def test_a_server_that_lost_its_disk_recovers_from_its_peers(
    tmp_path: Path, order: tuple[str, ...], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    async with cluster(tmp_path) as running:
        root = await write(running)
        cluster_id = running.servers["server-1"].replica.cluster_id
        assert cluster_id
        await lose_disks(running, ("server-1",))
        for name in order:
            await running.start_server(name)
        await check_whole(running, root)
        assert {server.replica.cluster_id for server in running.servers.values()} == {cluster_id}
        assert "the disk of server-1 has no raft data" in caplog.text
        await eventually(lambda: "server-1 has caught up with the cluster and is now a voter" in caplog.text)


async def test_a_recovered_server_is_a_voter_once_it_reports_so(tmp_path: Path) -> None:
    """Its log begins with memberships in which the server of that name had a vote, before the disk was lost."""
    async with cluster(tmp_path) as running:
        await write(running)
        await lose_disks(running, ("server-1",))
        voters: list[set[str]] = []

        class Watch(logging.Handler):
            def emit(self, record: logging.LogRecord) -> None:
                if "has caught up with the cluster and is now a voter" in record.getMessage():
                    members = [one.replica.members() for one in running.servers.values() if one.replica.is_leader]
                    voters.extend({member.id for member in one if member.voter} for one in members)

        watch = Watch()
        logging.getLogger("lictor.server").addHandler(watch)
        try:
            for name in NAMES:
                await running.start_server(name)
            await eventually(lambda: voters)
        finally:
            logging.getLogger("lictor.server").removeHandler(watch)
        assert voters == [set(NAMES)]


async def test_the_only_surviving_disk_is_used_once_an_operator_confirms(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with cluster(tmp_path, clients=1) as running:
        root = await write(running)
        old_id = running.servers["server-3"].replica.cluster_id
        await lose_disks(running, ("server-2",))
        shutil.move(running.config.node("server-1").data_dir, tmp_path / "kept")
        await asyncio.gather(*(running.start_server(name) for name in NAMES))
        await eventually(lambda: "run this on it: lictor operator raft recover" in caplog.text)
        assert [server.replica.leader for server in running.servers.values()] == [None] * 3
        for name in ("server-1", "server-2"):
            with pytest.raises((NodeError, RaftError)):
                await running.servers[name].backend.query("kv.keys", {"prefix": "k/"}, mode="stale")

        await running.stop_server("server-3")
        config, survivor = running.config, running.config.node("server-3")
        found = await asyncio.to_thread(force_members, config, survivor, parse_peers("server-3", config))
        assert found.state.cluster_id == old_id != found.recovery.cluster_id
        assert len([key for key in found.state.machine.store.kv.rows if key.startswith("k/")]) == KEYS
        await running.start_server("server-3")
        await check_whole(running, root)
        assert {server.replica.cluster_id for server in running.servers.values()} == {found.recovery.cluster_id}
        # An agent that knew the old cluster follows, as no server of that one answers.
        keys = (await running.clients["client-1"].backend.query("kv.keys", {"prefix": "k/"})).value
        assert len(keys) == KEYS

        # A server of the lost majority that comes back with its old data is refused, and told apart.
        await running.stop_server("server-1")
        data_dir = config.node("server-1").data_dir
        shutil.rmtree(data_dir)
        shutil.copytree(tmp_path / "kept", data_dir)
        back = await running.start_server("server-1")
        await eventually(lambda: f"it belongs to cluster {old_id}, but this server" in caplog.text)
        await eventually(lambda: "it belongs to another cluster" in caplog.text)
        assert back.replica.leader is None


async def test_a_snapshot_of_a_stopped_server_holds_its_whole_state(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        await write(running)
        machine = running.servers["server-2"].replica.machine
        assert isinstance(machine, StateMachine)
        await lose_disks(running, ())
    saved, data_dir = tmp_path / "saved.snap", running.config.node("server-2").data_dir
    assert await asyncio.to_thread(main, ["snapshot", "save", "-data-dir", str(data_dir), str(saved)]) == 0
    reader, decoder = SnapshotReader(str(saved), advice=""), SnapshotDecoder(str(saved))
    restored = StateMachine()
    restored.restore(chunk for piece in reader.feed(saved.read_bytes()) for chunk in decoder.feed(piece))
    assert decoder.finish().header.members.keys() == set(NAMES)
    assert restored.digest() == machine.digest()


async def test_no_cluster_is_bootstrapped_while_an_initial_server_is_missing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with cluster(tmp_path) as running:
        root = await write(running)
        await lose_disks(running, ("server-1", "server-2"))
        await running.start_server("server-1")
        await running.start_server("server-2")
        await eventually(lambda: "existing state; missing: server-3" in caplog.text)
        assert not running.servers["server-1"].replica.started
        assert root
