"""An idle replica takes a snapshot early, so that a restart replays little."""

import errno
from dataclasses import replace
from itertools import count
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from raftstate.replica import snapshots
from raftstate.replica.replica import Replica
from raftstate.replica.snapshots import IDLE_S
from raftstate.storage.snapshot_format import SnapshotEncoder
from raftstate.storage.snapshots import SnapshotStore, SnapshotWriter
from tests.support.promises import eventually
from tests.support.raft.cluster import FAST, ReplicaCluster
from tests.support.raft.machine import FrozenRegisters, command

pytestmark = pytest.mark.slow

ENTRIES = 20
"""The threshold. An idle replica counts each entry and each key that it touches, so it needs only ten writes."""


async def write(cluster: ReplicaCluster, writes: int, prefix: str = "k", value: str = "v") -> int:
    """Return the last index."""
    for number in range(writes):
        applied = await cluster.apply(command(f"{prefix}{number}", f"{prefix}{number}", value))
    return applied.index


def starts_snapshot(replica: Replica, *, after_s: float) -> bool:
    """Let time pass for the snapshots alone, and return whether one is being written then."""
    manager = replica._snapshot_manager
    replica._after_pump()
    now = manager._clock()
    manager._clock = lambda: now + after_s + 0.001
    replica._after_pump()
    return manager._writing


async def test_a_server_that_is_killed_while_idle_replays_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ReplicaCluster(tmp_path, 1, snapshot_entries=ENTRIES) as cluster:
        index = await write(cluster, 10)
        leader = await cluster.leader()
        assert starts_snapshot(leader, after_s=IDLE_S)
        await eventually(lambda: leader.status().snapshot_index == index)
        assert not starts_snapshot(leader, after_s=10 * IDLE_S)
        await cluster.crash(leader.id)
        apply = Mock()
        monkeypatch.setattr(type(leader.machine), "apply", apply)
        restarted = await cluster.start(leader.id)
        await restarted.reads.wait_applied(index)
        assert restarted.machine.registers == leader.machine.registers
        assert apply.call_count == 0


async def test_a_few_large_values_cause_no_snapshot(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 1, snapshot_entries=ENTRIES) as cluster:
        await write(cluster, 2, value="v" * 100_000)
        assert not starts_snapshot(await cluster.leader(), after_s=10 * IDLE_S)


async def test_a_trickle_of_writes_is_idle_and_a_burst_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "IDLE_CHANGES_MAX", 4)
    async with ReplicaCluster(tmp_path, 1, snapshot_entries=ENTRIES) as cluster:
        leader = await cluster.leader()
        assert not starts_snapshot(leader, after_s=0)
        await write(cluster, 13)
        assert not starts_snapshot(leader, after_s=IDLE_S)
        await write(cluster, 2, "trickle")
        assert starts_snapshot(leader, after_s=IDLE_S)


async def test_the_log_is_kept_for_an_observer_that_cannot_save(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 1, snapshot_entries=ENTRIES) as cluster:
        leader = await cluster.leader()
        leader.before_idle_snapshot(AsyncMock(side_effect=OSError("no space")))
        await write(cluster, 10)
        assert starts_snapshot(leader, after_s=IDLE_S)
        await eventually(lambda: not leader._snapshot_manager._writing)
        assert (leader.status().snapshot_index, leader.failure) == (0, None)


async def test_a_large_state_needs_a_slower_log_even_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "REPLAY_S_PER_BYTE", 1.0)
    async with ReplicaCluster(tmp_path, 1, snapshot_entries=ENTRIES) as cluster:
        index = await write(cluster, 10, value="v" * 4_000)
        leader = await cluster.leader()
        assert starts_snapshot(leader, after_s=IDLE_S)
        await eventually(lambda: leader.status().snapshot_index == index)
        await cluster.crash(leader.id)
        restarted = await cluster.start(leader.id)
        await write(cluster, 60, "quick")
        assert not starts_snapshot(restarted, after_s=IDLE_S)
        monkeypatch.setattr(restarted, "_clock", count(restarted._clock(), 100_000).__next__)
        await write(cluster, 1, "slow")
        assert starts_snapshot(restarted, after_s=IDLE_S)


async def test_a_leader_keeps_the_log_for_an_absent_follower(tmp_path: Path) -> None:
    async with ReplicaCluster(
        tmp_path, 3, config=replace(FAST, trailing_entries=5), snapshot_entries=ENTRIES
    ) as cluster:
        leader = await cluster.leader()
        absent = next(name for name in cluster.names if name != leader.id)
        await cluster.crash(absent)
        await write(cluster, 10)
        leader = await cluster.leader()
        assert not starts_snapshot(leader, after_s=IDLE_S)
        await cluster.start(absent)
        await eventually(lambda: leader.status().snapshot_index > 0 or starts_snapshot(leader, after_s=IDLE_S))


@pytest.mark.parametrize(
    ("owner", "step"), [(SnapshotStore, "begin"), (SnapshotEncoder, "start"), (SnapshotWriter, "commit")]
)
async def test_a_full_disk_does_not_stop_an_idle_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: type, step: str
) -> None:
    async with ReplicaCluster(tmp_path, 1, snapshot_entries=ENTRIES) as cluster:
        await write(cluster, 10)
        leader = await cluster.leader()
        with monkeypatch.context() as patch:
            opened = Mock(wraps=leader.machine.snapshot)
            closed = Mock()
            patch.setattr(leader.machine, "snapshot", opened)
            patch.setattr(FrozenRegisters, "close", closed)
            patch.setattr(owner, step, Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
            assert starts_snapshot(leader, after_s=IDLE_S)
            await eventually(lambda: not leader._snapshot_manager._writing)
            assert not starts_snapshot(leader, after_s=10 * IDLE_S), "it tries again only after more writes"
        assert closed.called == opened.called, "an open snapshot keeps every row that is replaced later"
        assert not list((tmp_path / leader.id / "snapshots").iterdir())
        await write(cluster, 10, "later")
        await eventually(lambda: leader.status().snapshot_index > 0 or starts_snapshot(leader, after_s=IDLE_S))
        assert cluster.failures.empty()
