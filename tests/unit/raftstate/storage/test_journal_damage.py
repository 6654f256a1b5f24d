"""Damaged or incomplete journals: which are rejected, and which are valid results of a crash."""

import pytest

from raftstate.errors import JournalDamaged, JournalFailed, NewerData
from raftstate.model.levels import LEVEL
from raftstate.storage.journal import Journal
from raftstate.storage.journal_format import segment_name
from tests.support.raft.simdisk import SimCrash, SimDisk
from tests.unit.raftstate.storage.support_journal import filled, journal, sync


def test_missing_segment_is_refused() -> None:
    disk = SimDisk()
    filled(disk, 30, segment_bytes=400).close()
    disk.remove("/raft/" + segment_name(3))
    with pytest.raises(JournalDamaged, match="is missing in /raft/0000000000000003"):
        journal(disk)


def test_newest_segment_that_is_missing_is_refused() -> None:
    """Without it the log would only seem shorter: what was acknowledged last, perhaps a vote, would be forgotten."""
    disk = SimDisk()
    filled(disk, 30, segment_bytes=400).close()
    newest = disk.listdir("/raft")[-1]
    disk.remove("/raft/" + newest)
    before = disk.snapshot()
    with pytest.raises(JournalDamaged, match=f"is missing in /raft/{newest}.*lictor operator raft recover"):
        journal(disk)
    assert disk.snapshot() == before


def test_newest_segment_whose_header_is_damaged_is_refused_even_before_it_holds_a_certificate() -> None:
    disk = SimDisk()
    log = filled(disk, 30, segment_bytes=400)
    names = disk.listdir("/raft")
    while disk.listdir("/raft") == names:
        log.add(b"x" * 50, log.last_index + 1, 1)
        sync(log)
    newest = "/raft/" + disk.listdir("/raft")[-1]
    disk.cut(newest, disk.read(newest).index(b"\x9dCRT"))
    disk.flip(newest, 20)
    with pytest.raises(JournalDamaged, match="the header fails its checksum"):
        journal(disk)


@pytest.mark.parametrize("steps", range(8))
def test_segment_that_was_never_durable_is_not_missed(steps: int) -> None:
    for seed in range(20):
        disk = SimDisk(seed)
        log = filled(disk, 30, segment_bytes=400)
        disk.crash_after(steps)
        synced = 30
        try:
            while True:
                log.add(b"x" * 50, synced + 1, 1)
                sync(log)
                synced += 1
        except SimCrash:
            pass
        disk.crash()
        assert journal(disk).last_index >= synced


def test_a_newer_release_is_refused_and_not_taken_for_damage() -> None:
    disk = SimDisk()
    log = filled(disk, 3)
    log.require_level(LEVEL + 1)
    log.close()
    before = disk.snapshot()
    with pytest.raises(NewerData, match=f"needs feature level {LEVEL + 1}.*install that release again"):
        journal(disk)
    assert disk.snapshot() == before


@pytest.mark.parametrize(("level", "versions"), [(5, [1]), (6, [1, 6])])
def test_a_level_starts_one_segment_of_its_version(level: int, versions: list[int]) -> None:
    disk = SimDisk()
    filled(disk, 3).close()
    for index in (4, 5):
        log = journal(disk)
        log.require_level(level)
        log.add(b"command", index, 1)
        sync(log)
        disk.crash()
    assert journal(disk).last_index == 5
    assert [data[8] for data in disk.snapshot().values()] == versions


def test_a_damaged_version_is_not_taken_for_a_newer_release() -> None:
    disk = SimDisk()
    filled(disk, 3).close()
    disk.flip("/raft/" + segment_name(1), 8, 0x40)
    with pytest.raises(JournalDamaged, match="the header fails its checksum"):
        journal(disk)


def test_damage_changes_nothing_on_disk() -> None:
    disk = SimDisk()
    filled(disk, 30, segment_bytes=400).close()
    disk.flip("/raft/" + segment_name(2), 200)
    before = disk.snapshot()
    with pytest.raises(JournalDamaged, match="lictor operator raft recover"):
        journal(disk)
    assert disk.snapshot() == before


def test_a_segment_torn_during_creation_is_set_aside(caplog: pytest.LogCaptureFixture) -> None:
    disk = SimDisk()
    filled(disk, 30, segment_bytes=400).close()
    number = len(disk.listdir("/raft")) + 1
    file = disk.create("/raft/" + segment_name(number))
    file.append(b"LICTORJ\n\x01")
    assert journal(disk).last_index == 30
    assert "truncated 9 bytes" in caplog.text


def test_certificate_in_a_payload_certifies_nothing() -> None:
    """Whoever may write a value must not be able to make a torn tail look like damage."""
    disk = SimDisk(capacity=1 << 20)  # without room ahead, so that the file ends with the journal
    log = filled(disk, 3)
    forged = disk.read("/raft/" + segment_name(1))[-56:]
    log.add(forged * 3, 4, 1)
    log.add(b"", 5, 1)
    sync(log)
    path = "/raft/" + segment_name(1)
    before = disk.size(path)
    disk.cut(path, before - 60)
    assert journal(disk).last_index == 4


def sync_beside(disk: SimDisk, log: Journal) -> None:
    """As the event loop does it."""
    pending = log.take_pending()
    assert pending is not None
    file = pending.write()
    assert file >= 0
    disk.fdatasync(file)
    pending.synced()


def damaged_last_entry(disk: SimDisk, last: bytes) -> SimDisk:
    """A copy of the disk, as a kill leaves it, with one byte of that entry flipped."""
    path = "/raft/" + segment_name(1)
    copy = SimDisk.of(disk.snapshot())
    copy.flip(path, disk.read(path).rindex(last), 1)
    return copy


def test_a_group_written_by_the_loop_is_certified_by_the_next_group() -> None:
    disk = SimDisk()
    log = filled(disk, 1)
    for number, index in ((b"second", 2), (b"third", 3), (b"fourth", 4)):
        log.add(number, index, 1)
        sync_beside(disk, log)
    with pytest.raises(JournalDamaged):
        journal(damaged_last_entry(disk, b"third"))
    # Of the last group nothing says yet that it was ever whole on the disk.
    assert journal(damaged_last_entry(disk, b"fourth")).last_index == 3


@pytest.mark.parametrize("end", ["on_idle", "close"])
def test_the_last_group_is_certified_when_idle(end: str) -> None:
    disk = SimDisk()
    log = filled(disk, 1)
    log.add(b"second", 2, 1)
    sync_beside(disk, log)
    getattr(log, end)()
    with pytest.raises(JournalDamaged):
        journal(damaged_last_entry(disk, b"second"))


def test_a_rest_writes_once_and_never_into_an_in_flight_group() -> None:
    disk = SimDisk()
    log = filled(disk, 1)
    log.add(b"second", 2, 1)
    sync_beside(disk, log)
    log.on_idle()
    before = disk.snapshot()
    log.on_idle()
    assert disk.snapshot() == before
    log.add(b"third", 3, 1)
    pending = log.take_pending()
    assert pending is not None
    file = pending.write()
    before = disk.snapshot()
    log.on_idle()
    assert disk.snapshot() == before
    disk.fdatasync(file)
    pending.synced()


def test_a_disk_without_room_for_a_certificate_stops_the_journal() -> None:
    disk = SimDisk()
    log = filled(disk, 1)
    log.add(b"second", 2, 1)
    sync_beside(disk, log)
    disk.capacity = 0
    with pytest.raises(JournalFailed):
        log.on_idle()
    assert log.failed is not None
