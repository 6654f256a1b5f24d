"""Salvage keeps the longest readable history, and leaves a directory that opens."""

from pathlib import Path

import pytest

from raftstate.errors import DataDamaged, StateMissing
from raftstate.raft.pysyncobj_adapter import NO_OP
from raftstate.replica.salvage import Salvage
from raftstate.replica.stored_state import read_stored_state
from raftstate.state.machine import StateMachine
from raftstate.storage.directory import open_journal
from raftstate.storage.disk import RealDisk
from raftstate.storage.journal import Journal
from raftstate.storage.journal_recovery import recover
from raftstate.storage.snapshots import SnapshotStore
from tests.unit.raftstate.storage.support_journal import sync

DISK = RealDisk()


def opened(directory: Path) -> Journal:
    snapshots = SnapshotStore(DISK, str(directory / "snapshots"))
    return open_journal(DISK, str(directory), snapshots, lambda *a, **k: Journal(*a, segment_bytes=1, **k))


@pytest.fixture
def raft(tmp_path: Path) -> Path:
    """The entries 0 to 7, one per segment, and a snapshot at 3."""
    log = opened(tmp_path)
    log.setCurrentTerm(4, "other")
    for index in range(8):
        log.add(NO_OP, index, min(index, 1))
        sync(log)
    log.close()
    save_snapshot(tmp_path, 3)
    return tmp_path


def save_snapshot(raft: Path, index: int) -> None:
    writer = SnapshotStore(DISK, str(raft / "snapshots")).begin(index, 1, {})
    with StateMachine().snapshot() as chunks:
        for chunk in chunks:
            writer.write(chunk)
    writer.commit()


def lose(raft: Path, entries: range, *, snapshot: bool) -> None:
    segments = sorted((raft / "journal").iterdir())
    for path in [*(segments[index] for index in entries), *((raft / "snapshots").iterdir() if snapshot else ())]:
        path.write_bytes(b"garbage")


@pytest.mark.parametrize(
    ("entries", "snapshot", "last_index"),
    [
        (range(7, 8), False, 6),
        (range(5, 6), False, 4),
        (range(1, 4), False, 7),
        (range(2, 5), False, 3),
        (range(8), False, 3),
        (range(0), True, 7),
        (range(5, 6), True, 4),
    ],
)
def test_what_is_readable_without_a_gap_is_kept(
    raft: Path, entries: range, last_index: int, *, snapshot: bool
) -> None:
    lose(raft, entries, snapshot=snapshot)
    with pytest.raises(DataDamaged):
        opened(raft)
    salvage = Salvage(DISK, str(raft))
    assert salvage.state.index == last_index
    salvage.replace_damaged_files()
    log = opened(raft)
    log.close()
    assert log.getCurrentTerm() == (1 if entries == range(8) else 4)
    assert log.last_index == read_stored_state(DISK, str(raft)).index == last_index


def test_entries_without_their_start_are_no_state(raft: Path) -> None:
    lose(raft, range(3), snapshot=True)
    with pytest.raises(StateMissing):
        Salvage(DISK, str(raft))


def one_segment(raft: Path) -> tuple[Journal, list[int]]:
    """Write the entries 0 to 7 and a snapshot at 3. Return the open journal, and where each entry's sync ends."""
    log = open_journal(DISK, str(raft), SnapshotStore(DISK, str(raft / "snapshots")), Journal)
    ends = []
    for index in range(8):
        log.add(NO_OP, index, min(index, 1))
        sync(log)
        ends.append(recover(DISK, str(raft / "journal")).end.offset)
    save_snapshot(raft, 3)
    return log, ends


def test_compacted_entries_continue_an_older_snapshot(tmp_path: Path) -> None:
    log, _ = one_segment(tmp_path)
    log.deleteEntriesTo(6)  # for a newer snapshot, which is lost
    sync(log)
    log.close()
    assert recover(DISK, str(tmp_path / "journal")).state.entries[0][1] == 6
    assert Salvage(DISK, str(tmp_path)).state.index == 7


@pytest.mark.parametrize(("entries", "last_index"), [([1], 7), ([1, 3], 7), ([4], 3), ([2, 6], 5)])
def test_reading_resumes_after_a_damaged_record(tmp_path: Path, entries: list[int], last_index: int) -> None:
    log, ends = one_segment(tmp_path)
    log.close()
    (segment,) = (tmp_path / "journal").iterdir()
    data = bytearray(segment.read_bytes())
    for index in entries:
        data[ends[index - 1]] ^= 1
    segment.write_bytes(data)
    assert Salvage(DISK, str(tmp_path)).state.index == last_index


class InterruptedDisk(RealDisk):
    """Fails after a number of removals and renames."""

    def __init__(self, steps: int) -> None:
        self.steps = steps

    def remove(self, path: str) -> None:
        super().remove(path)
        self._step()

    def rename(self, source: str, target: str) -> None:
        super().rename(source, target)
        self._step()

    def _step(self) -> None:
        self.steps -= 1
        if self.steps == 0:
            raise InterruptedError


@pytest.mark.parametrize("steps", [1, 5, 8, 9])
def test_an_interrupted_salvage_can_be_repeated(raft: Path, steps: int) -> None:
    lose(raft, range(7, 8), snapshot=False)
    for disk in (InterruptedDisk(steps), InterruptedDisk(1)):
        with pytest.raises(InterruptedError):
            Salvage(disk, str(raft)).replace_damaged_files()
    Salvage(DISK, str(raft)).replace_damaged_files()
    log = opened(raft)
    log.close()
    assert (log.last_index, log.getCurrentTerm()) == (6, 4)
