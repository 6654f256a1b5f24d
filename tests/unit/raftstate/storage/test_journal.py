"""The journal's interface and its behaviour on disks that fail."""

import os
import random
import stat
import threading
from pathlib import Path

import pytest

from raftstate.errors import JournalFailed
from raftstate.storage.disk import RealDisk
from raftstate.storage.journal import Journal
from raftstate.storage.journal_format import segment_name
from tests.support.raft.journal_model import OPERATIONS, JournalRun, state_of
from tests.support.raft.simdisk import SimCrash, SimDisk
from tests.unit.raftstate.storage.support_journal import filled, journal, sync


def test_new_journal_is_empty_and_clean() -> None:
    log = journal(SimDisk())
    assert (len(log), log.first_index, log.last_index, log.durable_index) == (0, 0, 0, 0)
    assert (log.getCurrentTerm(), log.getVotedForNodeId(), log.getRaftCommitIndex()) == (0, None, 1)
    assert not log.dirty
    assert log.take_pending() is None


def test_positions_are_those_of_a_list() -> None:
    log = filled(SimDisk(), 5)
    assert log[0] == (b"command 1", 1, 1)
    assert log[-1] == (b"command 5", 5, 1)
    assert [entry[1] for entry in log[2:4]] == [3, 4]
    log.deleteEntriesTo(2)
    assert [entry[1] for entry in log[:]] == [3, 4, 5]
    log.deleteEntriesFrom(1)
    assert [entry[1] for entry in log[:]] == [3]
    log.deleteEntriesFrom(7)
    assert len(log) == 1


def test_a_gap_is_refused() -> None:
    log = filled(SimDisk(), 2)
    with pytest.raises(ValueError, match="entry 4 does not follow entry 2"):
        log.add(b"", 4, 1)
    assert log.last_index == 2
    assert not log.dirty


def test_durable_index_moves_only_with_the_sync() -> None:
    log = filled(SimDisk(), 3)
    log.add(b"", 4, 1)
    assert (log.durable_index, log.dirty) == (3, True)
    pending = log.take_pending()
    assert pending is not None
    log.add(b"", 5, 1)
    assert (log.durable_index, log.dirty) == (3, True)
    pending.sync()
    assert (log.durable_index, log.dirty) == (4, True)
    sync(log)
    assert (log.durable_index, log.dirty) == (5, False)


def test_a_conflict_during_a_sync_lowers_the_durable_index() -> None:
    log = filled(SimDisk(), 3)
    log.add(b"old", 4, 1)
    pending = log.take_pending()
    assert pending is not None
    log.deleteEntriesFrom(2)
    log.add(b"new", 3, 2)
    pending.sync()
    assert log.durable_index == 2
    sync(log)
    assert log.durable_index == 3


def test_term_and_vote_are_durable_with_the_sync() -> None:
    disk = SimDisk()
    log = journal(disk)
    log.setCurrentTerm(7, "server-2")
    assert (log.durable_term, log.durable_voted_for) == (0, None)
    sync(log)
    assert (log.durable_term, log.durable_voted_for) == (7, "server-2")
    disk.crash()
    again = journal(disk)
    assert (again.getCurrentTerm(), again.getVotedForNodeId()) == (7, "server-2")
    again.setCurrentTerm(7, "server-2")
    assert not again.dirty


def test_the_commit_index_is_a_hint_that_never_triggers_a_sync() -> None:
    disk = SimDisk()
    log = filled(disk, 3)
    log.setRaftCommitIndex(3)
    assert not log.dirty
    log.add(b"", 4, 1)
    sync(log)
    log.close()
    assert journal(disk).getRaftCommitIndex() == 3


def test_groups_are_synced_in_order_and_once() -> None:
    log = filled(SimDisk(), 1)
    log.add(b"", 2, 1)
    first = log.take_pending()
    log.add(b"", 3, 1)
    second = log.take_pending()
    assert first is not None
    assert second is not None
    with pytest.raises(RuntimeError, match="in the order"):
        second.sync()
    first.sync()
    with pytest.raises(RuntimeError, match="once each"):
        first.sync()
    second.sync()


def test_one_group_is_one_sync() -> None:
    disk = SimDisk()
    log = filled(disk, 1)
    before = disk.syncs
    for index in range(2, 102):
        log.add(b"x" * 100, index, 1)
    log.setCurrentTerm(2, "a")
    sync(log)
    assert disk.syncs == before + 1


def test_compaction_drops_whole_segments_and_keeps_the_base() -> None:
    disk = SimDisk()
    log = filled(disk, 60, segment_bytes=1000)
    before = disk.listdir("/raft")
    log.compact_to(50)
    sync(log)
    assert (log.first_index, log[0]) == (50, (b"command 50", 50, 1))
    after = disk.listdir("/raft")
    assert 1 <= len(after) < len(before)
    assert set(after) < set(before)
    log.close()
    assert state_of(journal(disk)) == state_of(log)


def test_compaction_above_the_log_is_an_error_and_below_the_base_is_a_no_op() -> None:
    log = filled(SimDisk(), 3)
    with pytest.raises(ValueError, match="the log ends at 3"):
        log.compact_to(4)
    log.compact_to(1)
    log.compact_to(0)
    assert not log.dirty


def test_reset_restarts_the_log_behind_a_snapshot() -> None:
    disk = SimDisk()
    log = filled(disk, 30, segment_bytes=400)
    log.setCurrentTerm(9, None)
    log.reset_to(1000, 8)
    log.add(b"next", 1001, 9)
    sync(log)
    assert log[:] == [(b"", 1000, 8), (b"next", 1001, 9)]
    assert len(disk.listdir("/raft")) == 1
    disk.crash()
    assert state_of(journal(disk)) == state_of(log)


def test_a_failed_sync_disables_the_journal_permanently() -> None:
    disk = SimDisk()
    log = filled(disk, 3)
    log.add(b"lost", 4, 1)
    pending = log.take_pending()
    assert pending is not None
    disk.fail_next_sync()
    syncs = disk.syncs
    with pytest.raises(JournalFailed, match="this server is stopping"):
        pending.sync()
    assert log.durable_index == 3
    with pytest.raises(JournalFailed):
        pending.sync()
    with pytest.raises(JournalFailed):
        log.take_pending()
    log.close()
    assert disk.syncs == syncs  # it is never tried again


def test_cached_data_from_a_failed_sync_is_not_trusted() -> None:
    """After a failed fsync the kernel calls the pages clean: a restart reads them, and a power cut loses them."""
    disk = SimDisk()
    log = filled(disk, 3)
    log.add(b"in the cache only", 4, 1)
    disk.fail_next_sync()
    with pytest.raises(JournalFailed):
        sync(log)
    restarted = journal(disk)  # the process restarts; the machine stays up
    assert restarted.last_index == restarted.durable_index == 4
    restarted.close()
    disk.crash()
    assert journal(disk).last_index == 4


def test_full_disk_stops_the_journal_and_a_restart_finds_what_was_synced() -> None:
    disk = SimDisk()
    log = filled(disk, 3)
    disk.capacity = sum(map(len, disk.snapshot().values())) + 30
    log.add(b"x" * 100, 4, 1)
    with pytest.raises(JournalFailed, match="No space left"):
        sync(log)
    log.close()
    disk.capacity = None
    assert journal(disk).last_index == 3


def test_preallocated_space_is_not_a_torn_write_and_is_trimmed_on_close(tmp_path: Path) -> None:
    directory = str(tmp_path / "raft")
    path = tmp_path / "raft" / segment_name(1)
    log = Journal(RealDisk(), directory)
    log.add(b"first", 1, 1)
    sync(log)
    assert path.stat().st_size > 1 << 20
    killed = Journal(RealDisk(), directory)  # as after a kill: nobody closed the file
    assert (killed.torn_bytes, killed.last_index) == (0, 1)
    killed.add(b"second", 2, 1)
    sync(killed)
    killed.close()
    assert path.stat().st_size < 1 << 10
    again = Journal(RealDisk(), directory)
    assert [entry[0] for entry in again[:]] == [b"first", b"second"]
    again.close()
    log._writer._file.close()  # type: ignore[union-attr]


def test_crash_during_opening_loses_nothing() -> None:
    disk = SimDisk(3)
    filled(disk, 20, segment_bytes=400)
    for steps in range(12):
        disk.crash_after(steps)
        try:
            journal(disk)
        except SimCrash:
            pass
        disk.crash()
        assert journal(disk).last_index == 20


def test_a_real_disk_behaves_like_the_simulated_one(tmp_path: Path) -> None:
    rng = random.Random(5)
    disk = RealDisk()
    run = JournalRun(disk, rng=rng, directory=str(tmp_path / "deep" / "raft"))  # type: ignore[arg-type]
    steps = [name for name in OPERATIONS if name != "crash"]
    for _ in range(300):
        operation, number = rng.choice(steps), rng.randrange(10_000)
        run.step(operation, number * 5 + 1 if operation == "sync" else number)
    while run.taken:
        run.taken.pop(0)[0].sync()
    run.journal.close()
    assert state_of(Journal(disk, run.directory)) == state_of(run.journal)
    modes = {stat.S_IMODE(os.stat(os.path.join(run.directory, name)).st_mode) for name in os.listdir(run.directory)}
    assert modes == {0o600}
    assert stat.S_IMODE(os.stat(run.directory).st_mode) == 0o700


def test_the_loop_keeps_running_while_a_group_is_synced(tmp_path: Path) -> None:
    log = Journal(RealDisk(), str(tmp_path / "raft"), segment_bytes=4000)
    failures: list[BaseException] = []

    def sync_all(pendings: list[object]) -> None:
        try:
            for pending in pendings:
                pending.sync()  # type: ignore[attr-defined]
        except BaseException as error:  # noqa: BLE001 - shown by the assertion below
            failures.append(error)

    index = 0
    thread: threading.Thread | None = None
    for _ in range(40):
        for _ in range(20):
            index += 1
            log.add(b"x" * 50, index, 1)
        if index % 100 == 0:
            log.compact_to(index - 50)
        pending = log.take_pending()
        if thread is not None:
            thread.join()
        thread = threading.Thread(target=sync_all, args=([pending],))
        thread.start()
    assert thread is not None
    thread.join()
    assert not failures
    assert log.durable_index == index
    log.close()
    assert state_of(Journal(RealDisk(), str(tmp_path / "raft"))) == state_of(log)
