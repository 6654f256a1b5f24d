"""What a restart finds once the segment that first recorded it is gone, or after it was undone."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftstate.storage.journal import Journal
from tests.support.journal_model import state_of
from tests.support.simdisk import SimDisk
from tests.unit.raftstate.storage.support_journal import filled, journal, sync

SEGMENT_BYTES = 400
REMOVALS = {
    "compaction": lambda log: log.compact_to(log.last_index),
    "a snapshot": lambda log: log.reset_to(1000, 7),
    "clearing": Journal.clear,
}


def append(log: Journal, entries: int, term: int = 7) -> None:
    for _ in range(entries):
        log.add(b"x" * 50, log.last_index + 1, term)
        sync(log)


def restarted(disk: SimDisk) -> Journal:
    disk.crash()
    return journal(disk, segment_bytes=SEGMENT_BYTES)


@pytest.mark.parametrize("vote", ["server-2", "", None])
@pytest.mark.parametrize("remove", REMOVALS.values(), ids=REMOVALS)
@pytest.mark.parametrize("restarts_between", [False, True])
def test_the_vote_outlives_its_segment(
    remove: Callable[[Journal], None], vote: str | None, restarts_between: bool
) -> None:
    disk = SimDisk()
    log = journal(disk, segment_bytes=SEGMENT_BYTES)
    log.setCurrentTerm(6, "server-1")
    append(log, 10, term=6)
    log.setCurrentTerm(7, vote)
    sync(log)
    earlier_segments = disk.listdir("/raft")
    log = restarted(disk) if restarts_between else log
    append(log, 10)
    remove(log)
    sync(log)
    assert set(earlier_segments).isdisjoint(disk.listdir("/raft"))
    log = restarted(disk)
    assert (log.getCurrentTerm(), log.getVotedForNodeId()) == (log.durable_term, log.durable_voted_for) == (7, vote)


@pytest.mark.parametrize("kept", [1, 8, 19])
@pytest.mark.parametrize("base", [1, 2, 8, 9, 20, 25])
def test_truncated_entries_do_not_return_and_their_replacements_stay(kept: int, base: int) -> None:
    disk = SimDisk()
    log = filled(disk, 20, segment_bytes=SEGMENT_BYTES)
    log.deleteEntriesFrom(kept)
    append(log, 25 - kept)
    log = restarted(disk)
    log.compact_to(base)
    append(log, 1)
    assert [entry[1:] for entry in log[:]] == [(index, 1 if index <= kept else 7) for index in range(base, 27)]
    assert state_of(restarted(disk)) == state_of(log)
