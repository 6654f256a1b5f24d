"""Salvage keeps the longest readable history, and leaves a directory that opens."""

from __future__ import annotations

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
    writer = SnapshotStore(DISK, str(tmp_path / "snapshots")).begin(3, 1, {})
    with StateMachine().snapshot() as chunks:
        for chunk in chunks:
            writer.write(chunk)
    writer.commit()
    return tmp_path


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
