"""Restoring backups through the log: backups with higher indexes, the real state machine, and rejections."""

import asyncio
import errno
import io
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftstate.errors import JournalDamaged, RaftError, SnapshotDamaged, TooBusy, UnknownOutcome
from raftstate.raft.core import RaftConfig
from raftstate.raft.restore import ABORT, BEGIN, END, PART, LogRestore
from raftstate.state import commands as c
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.machine import StateMachine
from raftstate.storage.snapshot_format import SnapshotEncoder, SnapshotHeader
from tests.support.raft.cluster import ReplicaCluster

AT = "2026-01-01T00:00:00Z"
PATIENT = RaftConfig(heartbeat_s=0.1, election_timeout_min_s=1.5, election_timeout_max_s=2.5)
"""Where the test keeps the loop so busy that a short timeout would cost leadership."""


def set_key(key: str, value: bytes) -> bytes:
    return encode_envelope(Envelope("", AT, c.KVSet(key, value)))


async def pieces(data: list[bytes]) -> AsyncIterator[bytes]:
    for piece in data:
        yield piece


def as_backup(machine: StateMachine, index: int) -> list[bytes]:
    encoder = SnapshotEncoder(SnapshotHeader(index, 1, {}, 0.0))
    return [encoder.start(), *(encoder.chunk(chunk) for chunk in machine.snapshot()), encoder.finish()]


def far_machine(rows: int = 3_000, start: int = 5_000_000) -> StateMachine:
    machine = StateMachine()
    for number in range(rows):
        machine.apply(start + number, set_key(f"app/{number:05}", b"x" * 100))
    return machine


def kv(replica: Any) -> Any:
    return replica.machine.store.kv.rows


async def test_a_backup_of_a_log_far_ahead_keeps_its_indexes_and_later_ones_exceed_them(tmp_path: Path) -> None:
    machine = far_machine()
    async with ReplicaCluster(tmp_path, 3, machine=StateMachine) as cluster:
        leader = await cluster.leader()
        await leader.apply(set_key("mine", b"1"))
        await leader.restore_snapshot(pieces(as_backup(machine, machine.store.index)))
        assert leader.status().last_index < 1_000, "the log must not be filled up to the backup's index"
        assert kv(leader) == machine.store.kv.rows
        applied = await leader.apply(set_key("mine", b"2"))
        assert applied.index > machine.store.index
        for replica in cluster.replicas.values():
            await replica.reads.wait_applied(applied.index)
            assert kv(replica)["mine"].modify_index == applied.index
            assert kv(replica)["app/00007"].modify_index == 5_000_007
        assert (await leader.reads.barrier("consistent")).index >= applied.index

        # The older state is what this cluster then has further from: indexes still only grow.
        await leader.restore_snapshot(pieces(as_backup(far_machine(10, 50), 60)))
        again = await leader.apply(set_key("mine", b"3"))
        assert again.index > applied.index

        for name in cluster.names:
            await cluster.crash(name)
        for name in cluster.names:
            await cluster.start(name)
        leader = await cluster.leader()
        last = await leader.apply(set_key("mine", b"4"))
        assert last.index > again.index
        await asyncio.gather(*(replica.reads.wait_applied(last.index) for replica in cluster.replicas.values()))
        assert len({replica.machine.digest() for replica in cluster.replicas.values()}) == 1  # type: ignore[attr-defined]


async def test_the_state_of_a_restored_cluster_survives_in_its_snapshots(tmp_path: Path) -> None:
    machine = far_machine(200)
    async with ReplicaCluster(tmp_path, 1, machine=StateMachine, snapshot_entries=5) as cluster:
        leader = await cluster.leader()
        await leader.restore_snapshot(pieces(as_backup(machine, machine.store.index)))
        for number in range(20):
            applied = await leader.apply(set_key("mine", str(number).encode()))
        await leader._conditions.until(lambda: leader._snapshot_manager.index > 0, 5)
        await cluster.crash("server-1")
        again = await cluster.start("server-1")
        await again.membership.wait_leader(5)
        assert (await again.apply(set_key("mine", b"more"))).index > applied.index


async def test_the_temporary_state_used_to_validate_a_backup_is_freed(tmp_path: Path) -> None:
    machine, checked = far_machine(200), []
    async with ReplicaCluster(tmp_path, 1, machine=StateMachine) as cluster:
        leader = await cluster.leader()
        backup = as_backup(machine, machine.store.index)
        await leader.restore_snapshot(pieces(backup), admit=lambda one: checked.append((one, len(one.store.kv.rows))))
        ((restorer, rows),) = checked
        assert rows == 200
        assert not restorer.store.kv.rows
        assert len(kv(leader)) == 200


async def test_a_backup_that_the_servers_could_not_read_changes_nothing(tmp_path: Path) -> None:
    encoder = SnapshotEncoder(SnapshotHeader(9, 1, {}, 0.0))
    whole_but_strange = [encoder.start(), encoder.chunk(b"\x92\xa5other\x80"), encoder.finish()]
    async with ReplicaCluster(tmp_path, 3, machine=StateMachine) as cluster:
        leader = await cluster.leader()
        await leader.apply(set_key("mine", b"1"))
        with pytest.raises(SnapshotDamaged):
            await leader.restore_snapshot(pieces(whole_but_strange))
        await leader.apply(set_key("mine", b"2"))
        assert list(kv(leader)) == ["mine"]
        assert cluster.failures.empty()


@pytest.mark.parametrize("what", ["its format is 3", "it contains the table 'moods'"])
async def test_a_backup_from_a_later_version_changes_nothing_and_reports_what_it_needs(
    tmp_path: Path, what: str
) -> None:
    chunks = list(far_machine(10).snapshot())
    if "format" in what:
        name, header = msgspec.msgpack.decode(chunks[0])
        chunks[0] = msgspec.msgpack.encode([name, {**header, "format": 3}])
    else:
        chunks.insert(1, msgspec.msgpack.encode(["moods", ["good"]]))
    encoder = SnapshotEncoder(SnapshotHeader(9, 1, {}, 0.0))
    framed = [encoder.start(), *(encoder.chunk(chunk) for chunk in chunks), encoder.finish()]
    async with ReplicaCluster(tmp_path, 1, machine=StateMachine) as cluster:
        leader = await cluster.leader()
        await leader.apply(set_key("mine", b"1"))
        with pytest.raises(SnapshotDamaged, match=f"{what}.*use a newer version"):
            await leader.restore_snapshot(pieces(framed))
        assert list(kv(leader)) == ["mine"]
        await leader.apply(set_key("mine", b"2"))


@pytest.mark.slow
async def test_one_of_two_concurrent_restores_is_rejected_and_they_never_mix(tmp_path: Path) -> None:
    machines = [far_machine(3_000, 5_000_000), far_machine(2_000, 9_000_000)]
    async with ReplicaCluster(tmp_path, 3, config=PATIENT, machine=StateMachine) as cluster:
        leader = await cluster.leader(timeout_s=10)
        outcomes = await asyncio.gather(
            *(leader.restore_snapshot(pieces(as_backup(machine, machine.store.index))) for machine in machines),
            return_exceptions=True,
        )
        assert cluster.failures.empty(), "a mixture of two backups can be read by no server, now or after a restart"
        assert [type(outcome) for outcome in outcomes if outcome is not None] == [TooBusy]
        assert kv(leader) == machines[outcomes.index(None)].store.kv.rows
        await leader.restore_snapshot(pieces(as_backup(machines[0], machines[0].store.index)))
        assert kv(leader) == machines[0].store.kv.rows


async def restore_until_it_is_in_the_log(leader: Any, machine: StateMachine) -> asyncio.Task[None]:
    task = asyncio.create_task(leader.restore_snapshot(pieces(as_backup(machine, machine.store.index))))
    await leader._conditions.until(lambda: leader._core.backup._restorer is not None, 5)
    return task


async def test_an_abandoned_restore_blocks_neither_snapshots_nor_later_restores(tmp_path: Path) -> None:
    machine = far_machine()
    async with ReplicaCluster(tmp_path, 1, machine=StateMachine, snapshot_entries=50) as cluster:
        leader = await cluster.leader()
        task = await restore_until_it_is_in_the_log(leader, machine)
        task.cancel()  # whoever asked for it has hung up
        await asyncio.wait([task])
        assert task.cancelled()
        for number in range(120):
            await leader.apply(set_key(f"k{number}", b"v"))
        assert len(kv(leader)) == 120
        await leader._conditions.until(lambda: leader._snapshot_manager.index > 60, 5)
        await leader.restore_snapshot(pieces(as_backup(machine, machine.store.index)))
        assert kv(leader) == machine.store.kv.rows


async def test_losing_the_leader_mid_restore_leaves_the_old_state_and_no_trace(tmp_path: Path) -> None:
    machine = far_machine()
    async with ReplicaCluster(tmp_path, 3, machine=StateMachine, snapshot_entries=50) as cluster:
        leader = await cluster.leader()
        await leader.apply(set_key("mine", b"1"))
        task = await restore_until_it_is_in_the_log(leader, machine)
        cluster.wire.isolate(leader.id)
        with pytest.raises(UnknownOutcome):
            await task
        cluster.wire.cut.clear()
        new = await cluster.leader()
        for number in range(120):
            applied = await new.apply(set_key(f"k{number}", b"v"))
        for replica in cluster.replicas.values():
            await replica.reads.wait_applied(applied.index)
            assert len(kv(replica)) == 121
            await replica._conditions.until(lambda replica=replica: replica._snapshot_manager.index > 60, 5)  # type: ignore[misc]
        assert len({replica.machine.digest() for replica in cluster.replicas.values()}) == 1  # type: ignore[attr-defined]


@pytest.mark.slow
async def test_under_load_every_server_switches_state_atomically_even_after_a_crash(
    tmp_path: Path,
) -> None:
    machine = far_machine(4_000)
    async with ReplicaCluster(tmp_path, 3, config=PATIENT, machine=StateMachine, snapshot_entries=30) as cluster:
        leader = await cluster.leader(timeout_s=10)
        for number in range(60):
            await leader.apply(set_key(f"old/{number}", b"v"))
        stopping = False
        written: list[Any] = []

        async def write(name: str) -> None:
            while not stopping:
                written.append(await leader.apply(set_key(f"new/{name}", str(len(written)).encode())))

        def part_of_both(replica: Any) -> bool:
            rows = kv(replica)
            return ("old/7" in rows) == ("app/00007" in rows) or len(rows) < 60

        mixed: list[str] = []

        async def watch() -> None:
            while not stopping:
                # One that starts anew reads its log first, and is empty until then.
                mixed.extend(name for name in (leader.id, followers[1]) if part_of_both(cluster.replicas[name]))
                await asyncio.sleep(0)

        followers = [name for name in cluster.names if name != leader.id]
        tasks = [asyncio.create_task(write(name)) for name in "abcd"]
        task = await restore_until_it_is_in_the_log(leader, machine)
        await cluster.crash(followers[0])
        watching = asyncio.create_task(watch())
        await task
        restored_at = leader.machine.store.index  # type: ignore[attr-defined]
        await leader._conditions.until(lambda: written[-1].index > restored_at + 50, 10)
        await cluster.start(followers[0])
        await cluster.replicas[followers[0]].reads.wait_applied(restored_at, 10)
        stopping = True
        await asyncio.gather(*tasks, watching)
        last = await leader.apply(set_key("last", b"1"))
        for replica in cluster.replicas.values():
            await replica.reads.wait_applied(last.index)
            assert kv(replica)["app/03999"].modify_index == 5_003_999
        assert len({replica.machine.digest() for replica in cluster.replicas.values()}) == 1  # type: ignore[attr-defined]
        assert mixed == []
        assert cluster.failures.empty()


async def test_a_file_that_is_not_a_backup_is_rejected_from_its_first_bytes(tmp_path: Path) -> None:
    taken = 0

    async def endless() -> AsyncIterator[bytes]:
        nonlocal taken
        while True:
            taken += 1
            yield bytes(1 << 20)

    async with ReplicaCluster(tmp_path, 1, machine=StateMachine) as cluster:
        leader = await cluster.leader()
        with pytest.raises(SnapshotDamaged):
            await leader.restore_snapshot(endless())
        assert taken == 1


async def test_a_backup_that_does_not_fit_on_disk_is_rejected_with_advice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Full(io.BytesIO):
        def __init__(self, _bytes_max: int) -> None:
            super().__init__()

        def write(self, _data: Any) -> int:
            raise OSError(errno.ENOSPC, "No space left on device")

    machine = far_machine(10)
    async with ReplicaCluster(tmp_path, 1, machine=StateMachine) as cluster:
        leader = await cluster.leader()
        with monkeypatch.context() as patch:
            patch.setattr("tempfile.SpooledTemporaryFile", Full)
            with pytest.raises(RaftError, match=r"No space left.*nothing was changed: free up space there"):
                await leader.restore_snapshot(pieces(as_backup(machine, machine.store.index)))
        await leader.restore_snapshot(pieces(as_backup(machine, machine.store.index)))
        assert kv(leader) == machine.store.kv.rows


def test_a_voided_restore_has_no_effect() -> None:
    machine, target = far_machine(10), StateMachine()
    replaced: list[Any] = []
    inside = LogRestore(target.restorer, replaced.append)
    chunks = list(machine.snapshot())
    inside.apply(1, 1, BEGIN)
    for number, chunk in enumerate(chunks):
        inside.apply(2 + number, 1, PART + b"\x01" + chunk)
    assert inside.in_progress(1)
    inside.apply(50, 1, ABORT)
    assert not inside.in_progress(1)
    assert inside.apply(51, 1, END) is False
    assert not replaced
    assert not target.store.kv.rows


async def test_a_journal_whose_snapshot_is_lost_is_refused(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 1, machine=StateMachine, snapshot_entries=2_100) as cluster:
        leader = await cluster.leader()
        await asyncio.gather(*(leader.apply(set_key(f"k{number}", b"v")) for number in range(2_500)))
        await leader._conditions.until(lambda: leader.status().first_index > 0 and not leader._journal.dirty, 10)
        await cluster.crash("server-1")
        for file in (tmp_path / "server-1" / "snapshots").iterdir():
            file.unlink()
        replica = cluster.make("server-1")
        with pytest.raises(JournalDamaged, match="no snapshot covers"):
            await replica.start()
        replica._journal.close()
        await replica.syncs.close()
