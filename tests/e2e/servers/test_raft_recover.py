"""A server with damaged or lost Raft data recovers from its peers, and its vote is never counted twice."""

import asyncio
import os
from pathlib import Path

import pytest

from cli.api.client import Api
from node.config.settings import ClusterConfig
from node.errors import Refused
from node.host.data_dir import DataDirBusy
from node.server.membership.forced_recovery import force_members, parse_peers
from node.server.membership.rejoin import recover
from node.server.membership.repair import Repair
from raftstate.errors import DataDamaged, Stopped
from raftstate.state.commands import KVSet
from tests.support.nodes.cluster import Cluster, cluster, make_config
from tests.support.nodes.cluster_steps import damage
from tests.support.nodes.processes import Mesh, mesh, wait_until
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

STALE_KEYS = {"keys": "", "stale": ""}


async def recovered(config: ClusterConfig, name: str) -> Path | None:
    return await asyncio.to_thread(recover, config, config.node(name))


async def test_a_recovering_server_stays_out_until_its_peers_have_removed_it(tmp_path: Path) -> None:
    async with cluster(tmp_path) as running:
        lost = (await running.follower()).node
        leader = await running.leader()
        for number in range(30):
            (await leader.backend.apply(KVSet(f"k/{number}", b"x" * 100))).unwrap()
        await eventually(lambda: running.servers[lost.name].replica.applied_index >= leader.replica.applied_index)
        await running.stop_server(lost.name)
        damage(lost.data_dir / "raft")
        with pytest.raises(DataDamaged, match="fails its checksum"):
            await running.start_server(lost.name)
        aside = await recovered(running.config, lost.name)
        assert aside == lost.data_dir / "raft.damaged-1"
        assert aside is not None
        assert list((aside / "journal").iterdir())

        others = list(running.servers)
        await running.stop_server(others[0])
        await running.stop_server(others[1])
        back = await running.start_server(lost.name)
        await running.start_server(others[0])
        await asyncio.sleep(1.5)  # two of three run, so it would be elected with the vote that must not be given
        with pytest.raises(Stopped):
            back.replica.status()
        assert running.servers[others[0]].replica.leader is None
        assert back.backend is not None

        await running.start_server(others[1])
        await eventually(lambda: back.replica.leader is not None if back.replica._core else False)
        leader = await running.leader()

        def votes() -> bool:
            return [one.voter for one in leader.replica.members() if one.id == lost.name] == [True]

        await eventually(votes)
        keys = (await back.backend.query("kv.keys", {"prefix": "k/"})).value
        assert len(keys) == 30
        # From then on it is a server as any other: a restart asks nobody.
        await running.stop_server(lost.name)
        again = await running.start_server(lost.name)
        await eventually(lambda: again.replica.leader is not None)
        keys = (await again.backend.query("kv.keys", {"prefix": "k/"}, mode="stale")).value
        assert len(keys) == 30


async def test_recovery_is_refused_if_it_would_lose_data_or_cannot_work(tmp_path: Path) -> None:
    async with cluster(tmp_path / "three", clients=1) as running:
        await running.leader()
        names = list(running.servers)
        await running.stop_server(names[0])
        await running.stop_server(names[1])
        raft = running.config.node(names[0]).data_dir / "raft"
        with pytest.raises(Refused, match=r"no other server has a leader.*list-peers"):
            await recovered(running.config, names[0])
        assert raft.is_dir(), "nothing was changed"
        with pytest.raises(Refused, match="is a client"):
            await recovered(running.config, "client-1")
        await running.start_server(names[1])
        await running.leader()
        lock = running.config.node(names[0]).data_dir / "lock"
        holder = await asyncio.create_subprocess_exec("flock", str(lock), "sleep", "60")
        try:
            await eventually(lambda: _locked(lock))
            with pytest.raises(DataDirBusy, match="stop it first"):
                await recovered(running.config, names[0])
        finally:
            holder.kill()
            await holder.wait()
        assert raft.is_dir()
    alone = make_config(tmp_path / "one", 1, 0)
    with pytest.raises(Refused, match="only server"):
        await recovered(alone, "server-1")
    async with cluster(tmp_path / "two", servers=2) as pair:
        await pair.leader()
        await pair.stop_server("server-1")
        with pytest.raises(Refused, match="A cluster of two has no quorum"):
            await recovered(pair.config, "server-1")


def _locked(path: Path) -> bool:
    import fcntl

    fd = os.open(path, os.O_RDWR)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return True
    finally:
        os.close(fd)
    return False


def test_a_damaged_server_repairs_itself_once_and_then_needs_the_suggested_command(tmp_path: Path) -> None:
    with mesh(tmp_path) as lictor:
        lictor.wait_leader()
        for number in range(20):
            lictor.api().put(f"/v1/kv/kept/{number}", b"x" * 200)
        lictor.wait_caught_up()
        supervisor = lictor.supervisor
        victim = next(one.name for one in supervisor.status() if one.raft == "follower")
        data_dir = supervisor.config.node(victim).data_dir
        own = Api(supervisor.http_addr(victim))

        def start_and_catch_up(keys: int) -> None:
            supervisor.start([victim])
            supervisor.wait_ready([victim], print)
            assert wait_until(votes, PATIENCE_S), _servers(lictor)
            assert wait_until(lambda: len(own.get("/v1/kv/kept/", STALE_KEYS).json()) == keys, PATIENCE_S)

        def votes() -> bool:
            return [row["Voter"] for row in _servers(lictor) if row["Node"] == victim] == [True]

        supervisor.kill(victim)
        damage(data_dir / "raft")
        start_and_catch_up(20)
        assert list((data_dir / "raft.damaged" / "journal").iterdir())
        report = lictor.lictor("status", may_fail=True).stdout
        assert f"server {victim} found its Raft data damaged" in " ".join(report.split())

        supervisor.kill(victim)
        damage(data_dir / "raft")
        supervisor.start([victim])
        assert wait_until(lambda: supervisor.state(victim) == "dead", PATIENCE_S)
        assert "within the last day" in supervisor.log_tail(victim, 40)
        assert "lictor operator raft recover" in supervisor.log_tail(victim, 40)
        config = str(lictor.layout.config)
        said = lictor.lictor("operator", "raft", "recover", "-config", config, "-node", victim).stdout
        assert "raft.damaged-1" in said
        lictor.api().put("/v1/kv/kept/20", b"written meanwhile")
        start_and_catch_up(21)


async def refused(running: Cluster, name: str) -> Repair:
    """Damage a stopped server, and return its repair."""
    node = running.config.node(name)
    damage(node.data_dir / "raft")
    with pytest.raises(DataDamaged) as raised:
        await running.start_server(name)
    return Repair(running.config, node, raised.value)


async def test_nothing_is_set_aside_while_the_others_have_no_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path) as running:
        await running.leader()
        await eventually(lambda: all(server.replica.committed_members() for server in running.servers.values()))
        await running.stop_server("server-1")
        await running.stop_server("server-2")
        repair = await refused(running, "server-1")
        monkeypatch.setattr("node.server.membership.repair.LEADER_WAIT_S", 0.0)
        with pytest.raises(Refused, match=r"only while the other servers have a leader.*keep all data"):
            await repair.prepare()
        assert not (running.config.node("server-1").data_dir / "raft-rejoin").exists()


async def test_one_server_repairs_itself_at_a_time(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with cluster(tmp_path, servers=5) as running:
        await running.leader()
        await eventually(lambda: all(server.replica.committed_members() for server in running.servers.values()))
        await running.stop_server("server-1")
        await running.stop_server("server-2")
        await (await refused(running, "server-1")).prepare()
        second = asyncio.create_task((await refused(running, "server-2")).prepare())
        await eventually(lambda: "waits until server-1 has finished its own repair" in caplog.text)
        await running.start_server("server-1")
        await asyncio.wait_for(second, PATIENCE_S)
        voters = [member.id for member in (await running.leader()).replica.members() if member.voter]
        assert voters == ["server-1", "server-3", "server-4", "server-5"]


async def test_a_single_server_names_its_backup_and_continues_only_when_told_to(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1) as running:
        leader = await running.leader()
        config, node = running.config, leader.node
        for key in ("k/kept", "k/lost"):
            (await leader.backend.apply(KVSet(key, b"value"))).unwrap()
        await running.stop_server(node.name)
        segment = max((node.data_dir / "raft" / "journal").iterdir())
        remains = segment.read_bytes().partition(b"k/lost")[0]
        segment.write_bytes(remains)
        (backups := config.data_dir.parent / "backups").mkdir()
        for year in (2998, 2999):
            (backups / f"lictor-{year}0101T000000.000000Z.snap").touch()
        with pytest.raises(DataDamaged) as raised:
            await running.start_server(node.name)
        with pytest.raises(Refused, match=r"latest backup is \S+lictor-2999.* -peers server-1"):
            await Repair(config, node, raised.value).prepare()

        result = await asyncio.to_thread(force_members, config, node, parse_peers(node.name, config))
        assert result.damage == raised.value.damage
        assert (node.data_dir / "raft.damaged-1" / "journal" / segment.name).read_bytes() == remains
        await running.start_server(node.name)
        leader = await running.leader()
        assert list((await leader.backend.query("kv.keys", {"prefix": "k/"})).value) == ["k/kept"]


def _servers(lictor: Mesh) -> list[dict[str, object]]:
    found: list[dict[str, object]] = lictor.api().get("/v1/operator/raft/configuration").json()["Servers"]
    return found
