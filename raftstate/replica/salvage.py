"""Salvage: what is still readable in a damaged Raft directory, for an operator who accepts the loss of the rest."""

import os.path

from raftstate.errors import SnapshotDamaged, StateMissing
from raftstate.raft.pysyncobj_adapter import NO_OP
from raftstate.replica.stored_state import replay
from raftstate.storage.directory import JOURNAL, MARK, SNAPSHOTS
from raftstate.storage.disk import Disk
from raftstate.storage.journal import Entry, Journal
from raftstate.storage.journal_recovery import LogState, Recovered, readable_parts
from raftstate.storage.snapshots import SnapshotStore

_NEW_JOURNAL = JOURNAL + ".new"
"""The salvaged log until it replaces the journal. After an interruption, it may be the only copy."""


class Salvage:
    """The newest intact snapshot, and the readable entries that follow it without a gap."""

    def __init__(self, disk: Disk, directory: str) -> None:
        """Read a stopped server's directory. Raises StateMissing, SnapshotDamaged, OSError."""
        self._disk, self._directory = disk, directory
        store = SnapshotStore(disk, os.path.join(directory, SNAPSHOTS))
        try:
            self._snapshot = store.latest()
        except SnapshotDamaged:
            self._snapshot = None
        index, term = (self._snapshot.index, self._snapshot.term) if self._snapshot else (0, 0)
        was_interrupted = _NEW_JOURNAL in disk.listdir(directory)
        written = readable_parts(disk, os.path.join(directory, _NEW_JOURNAL)) if was_interrupted else []
        parts = [*readable_parts(disk, os.path.join(directory, JOURNAL)), *written]
        later = max((_entries_after(part.state.entries, index, term) for part in parts), key=len, default=[])
        if self._snapshot is None and not later:
            raise StateMissing(f"no state is readable in {directory}")
        current_term = max([term, *(part.state.term for part in parts)])
        self._log = LogState([(NO_OP, index, term), *later], current_term)
        logs = [(part.state.entries, part.state.term) for part in written]
        self._is_written = logs == [(self._log.entries, current_term)]
        self.state = replay(store, self._snapshot, Recovered(self._log))

    def replace_damaged_files(self) -> None:
        """Leave only the salvaged data in the directory. Raises JournalFailed, OSError."""
        disk, journal = self._disk, os.path.join(self._directory, JOURNAL)
        new_journal = os.path.join(self._directory, _NEW_JOURNAL)
        if self._is_written:
            Journal(disk, new_journal).close()  # syncs what the interrupted run wrote
        else:
            self._write_journal(new_journal)
        self._empty(journal)
        disk.rename(new_journal, journal)
        self._empty(os.path.join(self._directory, SNAPSHOTS), keep=self._snapshot.name if self._snapshot else "")
        if MARK in disk.listdir(self._directory):
            disk.remove(os.path.join(self._directory, MARK))
        disk.sync_dir(self._directory)

    def _write_journal(self, directory: str) -> None:
        self._disk.make_dir(directory)
        self._empty(directory)
        journal = Journal(self._disk, directory)
        journal.setCurrentTerm(self._log.term, None)
        for entry in self._log.entries:
            journal.add(*entry)
        journal.close()

    def _empty(self, directory: str, keep: str = "") -> None:
        for name in self._disk.listdir(directory):
            if name != keep:
                self._disk.remove(os.path.join(directory, name))
        self._disk.sync_dir(directory)


def _entries_after(entries: list[Entry], index: int, term: int) -> list[Entry]:
    """Return the entries that continue the log after (index, term); none if there is a gap or a conflict."""
    if not entries or entries[0][1] > index + 1:
        return []
    if any(entry[1] == index and entry[2] != term for entry in entries):
        return []
    return [entry for entry in entries if entry[1] > index]
