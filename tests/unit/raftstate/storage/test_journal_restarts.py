"""What a restart finds once the segment that first recorded it is gone, or after it was undone."""

import itertools
import random
from collections.abc import Callable
from contextlib import suppress

import pytest

from raftstate.storage.journal import Entry, Journal, JournalDamaged, JournalFailed
from raftstate.storage.journal_format import segment_name
from tests.support.raft.journal_model import state_of
from tests.support.raft.simdisk import SimDisk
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


class Model:
    """A journal, and what it should contain."""

    def __init__(self, seed: int, segment_bytes: int) -> None:
        self._chance = random.Random(seed)
        self._segment_bytes = segment_bytes
        self._payloads = (b"<%d>" % number * 10 for number in itertools.count())
        self.disk = SimDisk(seed)
        self.log = journal(self.disk, segment_bytes=segment_bytes)
        self.entries: list[Entry] = []
        self.vote: tuple[int, str | None] = (1, None)
        self.log.setCurrentTerm(*self.vote)

    def step(self) -> None:
        steps = [self._add] * 5 + [self._compact] * 3 + [self._truncate, self._reset, self._clear, self._vote]
        (self._chance.choice(steps) if self.entries else self._add)()
        self._sync()
        if self._chance.random() < 0.2:
            self._chance.choice([self.log.close, self.disk.crash, self.disk.kill])()
            self.log = journal(self.disk, segment_bytes=self._segment_bytes)
        assert (self.log[:], (self.log.getCurrentTerm(), self.log.getVotedForNodeId())) == (self.entries, self.vote)
        assert self.log.durable_index == self.log.last_index

    def _sync(self) -> None:
        if self.log.dirty:
            sync(self.log)

    def _add(self) -> None:
        for _ in range(self._chance.randint(1, 4)):
            index = self.entries[-1][1] + 1 if self.entries else self._chance.randint(1, 20)
            self.entries.append((next(self._payloads), index, self.vote[0]))
            self.log.add(*self.entries[-1])
            self._sync()

    def _compact(self) -> None:
        position = min(self._chance.randint(1, 3), len(self.entries) - 1)
        self.log.deleteEntriesTo(position)
        del self.entries[:position]
        self._sync()
        oldest = self.disk.read("/raft/" + self.disk.listdir("/raft")[0])
        assert not position or self.entries[0][0] in oldest, "exactly the segments before the base are removed"

    def _truncate(self) -> None:
        position = self._chance.randrange(len(self.entries))
        self.log.deleteEntriesFrom(position)
        del self.entries[position:]

    def _reset(self) -> None:
        self.entries = [(b"", self._chance.randint(1, 40), self.vote[0])]
        self.log.reset_to(*self.entries[0][1:])

    def _clear(self) -> None:
        self.log.deleteEntriesTo(len(self.entries))
        self.entries = []

    def _vote(self) -> None:
        self.vote = (self.vote[0] + 1, self._chance.choice([None, "a", "server-2"]))
        self.log.setCurrentTerm(*self.vote)


@pytest.mark.parametrize("segment_bytes", [1, 300, 700])
@pytest.mark.parametrize("seed", range(3))
def test_any_sequence_of_changes_and_restarts_keeps_exactly_the_live_segments(seed: int, segment_bytes: int) -> None:
    model = Model(seed, segment_bytes)
    for _ in range(150):
        model.step()


def test_a_damaged_byte_never_silently_loses_a_vote_or_an_entry() -> None:
    disk = SimDisk()
    log = filled(disk, 1, segment_bytes=1)
    log.setCurrentTerm(7, "server-2")
    sync(log)
    append(log, 1)
    log.close()
    files = disk.snapshot()
    for path, data in files.items():
        for offset in range(0, len(data), 3):
            damaged = SimDisk.of(files)
            damaged.flip(path, offset)
            with suppress(JournalDamaged):
                assert state_of(journal(damaged)) == state_of(log), (path, offset)


def test_only_the_entries_of_the_log_have_a_term() -> None:
    log = journal(SimDisk())
    assert log.term_at(1) is None
    for index, term in ((5, 2), (6, 2), (7, 3)):
        log.add(b"", index, term)
    assert [log.term_at(index) for index in range(4, 9)] == [None, 2, 2, 3, None]


def test_other_files_in_the_directory_are_left_alone() -> None:
    disk = SimDisk()
    filled(disk, 3).close()
    names = ["0000000000000002.backup", "2.journal", "not-a-hex-number.journal", "0000000000000002"]
    for name in names:
        disk.create(f"/raft/{name}").append(b"notes")
    assert journal(disk).last_index == 3
    assert set(names) < set(disk.listdir("/raft"))


def test_a_journal_that_was_destroyed_has_synced_and_writes_nothing_more() -> None:
    disk = SimDisk()
    log = filled(disk, 2)
    log.add(b"", 3, 1)
    log._destroy()
    with pytest.raises(JournalFailed, match="closed"):
        log.take_pending()
    before = disk.snapshot()
    log.on_idle()
    assert disk.snapshot() == before
    assert restarted(disk).last_index == 3


@pytest.mark.parametrize("number", [1, 2, 3, 4])
def test_the_error_names_the_segment_that_is_damaged_or_missing(number: int) -> None:
    disk = SimDisk()
    filled(disk, 5, segment_bytes=1).close()
    path = "/raft/" + segment_name(number)
    disk.flip(path, disk.read(path).index(b"command"))
    with pytest.raises(JournalDamaged, match=path):
        journal(disk)
    disk.remove(path)
    with pytest.raises(JournalDamaged, match=f"is missing in {path}"):
        journal(disk)


def test_the_loop_leaves_a_compaction_to_the_thread() -> None:
    log = filled(SimDisk(), 2)
    log.compact_to(2)
    assert log.take_pending().write() == -1
