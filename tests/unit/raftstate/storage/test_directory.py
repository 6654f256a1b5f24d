"""A Raft directory opens with all that was acknowledged, or not at all; a crash is never taken for damage."""

import random
from functools import partial

import pytest

from raftstate.errors import DataDamaged
from raftstate.storage.directory import open_journal
from raftstate.storage.journal import Journal
from raftstate.storage.snapshots import SnapshotStore
from tests.support.raft.disk_damage import FILES, HARMS, damage
from tests.support.raft.simdisk import SimDisk
from tests.unit.raftstate.storage.support_journal import sync

MARK = "raft/high-water-mark"
make = partial(Journal, segment_bytes=400, entropy=bytes)


def opened(disk: SimDisk, mark_interval_s: float = 0.0) -> Journal:
    return open_journal(disk, "raft", SnapshotStore(disk, "raft/snapshots"), make, mark_interval_s)


def append(log: Journal, count: int) -> None:
    for _ in range(count):
        log.add(b"command", log.last_index + 1 if len(log) else 0, 1)
        sync(log)


def take_snapshot(disk: SimDisk, index: int) -> None:
    writer = SnapshotStore(disk, "raft/snapshots").begin(index, 1, {})
    writer.write(b"state")
    writer.commit()


def killed_server() -> SimDisk:
    """Two snapshots, the entries 15 to 30, and a vote as the last write."""
    disk = SimDisk()
    log = opened(disk)
    append(log, 31)
    take_snapshot(disk, 10)
    take_snapshot(disk, 20)
    log.compact_to(15)
    log.setCurrentTerm(2, "other")
    pending = log.take_pending()
    assert pending is not None
    pending.sync()
    disk.kill()
    return disk


@pytest.mark.parametrize("files", FILES)
def test_damage_is_detected_unless_nothing_is_lost(files: str) -> None:
    intact = killed_server().snapshot()
    detected = 0
    for harm in HARMS:
        for seed in range(8):
            disk = SimDisk.of(intact)
            damage(disk, "raft", files, harm, random.Random(seed))
            before = disk.snapshot()
            try:
                log = opened(disk)
            except DataDamaged:
                detected += 1
                assert disk.snapshot() == before
            else:
                assert (log.first_index, log.last_index, log.getVotedForNodeId()) == (15, 30, "other")
                assert SnapshotStore(disk, "raft/snapshots").latest(15) is not None
    assert bool(detected) == (files != "high-water mark")


def test_the_last_write_is_protected_as_soon_as_it_is_acknowledged() -> None:
    disk = SimDisk()
    log = opened(disk)
    append(log, 1)
    log.add(b"last", 1, 1)
    pending = log.take_pending()
    assert pending is not None
    disk.fdatasync(pending.write())
    syncs = disk.syncs
    pending.synced()
    assert disk.syncs == syncs, "the mark costs no sync"
    disk.kill()
    (name,) = disk.listdir("raft/journal")
    disk.flip(f"raft/journal/{name}", disk.read(f"raft/journal/{name}").index(b"last"))
    with pytest.raises(DataDamaged, match="but was synced up to byte"):
        opened(disk)


@pytest.mark.parametrize("end", ["on_idle", "close"])
def test_the_mark_skips_a_burst_of_writes_and_catches_up_at_its_end(end: str) -> None:
    disk = SimDisk()
    log = opened(disk, mark_interval_s=3600.0)
    append(log, 1)
    first = disk.read(MARK)
    append(log, 2)
    assert disk.read(MARK) == first
    getattr(log, end)()
    disk.kill()
    newest = "raft/journal/" + disk.listdir("raft/journal")[-1]
    disk.cut(newest, disk.read(newest).rindex(b"command"))
    with pytest.raises(DataDamaged):
        opened(disk)


def test_an_older_release_may_write_in_between() -> None:
    disk = killed_server()
    older = make(disk, "raft/journal")
    older.deleteEntriesFrom(len(older) - 5)
    append(older, 2)
    older.close()
    assert opened(disk).last_index == 27
    disk.kill()
    older = make(disk, "raft/journal")
    older.reset_to(20, 1)
    append(older, 1)
    older.close()
    assert opened(disk).last_index == 21


def test_data_without_a_mark_opens_and_gets_one() -> None:
    disk = killed_server()
    disk.replace(MARK, None)
    assert opened(disk).last_index == 30
    disk.crash()
    damage(disk, "raft", "newest segment", "emptied", random.Random(0))
    with pytest.raises(DataDamaged):
        opened(disk)


def test_a_snapshot_without_a_journal_is_damage_even_without_a_mark() -> None:
    disk = killed_server()
    disk.replace(MARK, None)
    damage(disk, "raft", "all segments", "deleted", random.Random(0))
    for _ in range(2):
        with pytest.raises(DataDamaged, match="has no log, although there is a snapshot"):
            opened(disk)


def test_a_snapshot_that_arrives_before_the_first_sync_is_not_damage() -> None:
    disk = SimDisk()
    opened(disk)
    take_snapshot(disk, 20)
    disk.crash()
    assert len(opened(disk)) == 0


def test_a_disk_without_room_for_the_mark_still_opens() -> None:
    disk = SimDisk()
    older = make(disk, "raft/journal")
    append(older, 3)
    older.close()
    disk.capacity = 0
    assert opened(disk).last_index == 2
