"""Notices that a running server's Raft files are gone. It keeps writing to its open file, and gets no error."""

import os
import weakref
from pathlib import Path

from raftstate.storage.directory import JOURNAL, MARK, SNAPSHOTS
from raftstate.storage.disk import RealDisk
from raftstate.storage.high_water_mark import START, HighWaterMark


class RaftFiles:
    """Compares the Raft directory of a server that has started with what it has held before."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._journal: int | None = None
        """The journal's directory. It stays open, so that no other can get its inode."""
        self._has_had_snapshot = False

    def loss(self) -> str:
        """Return what has been lost; empty if nothing has, or that cannot be told. Blocks on disk I/O."""
        try:
            is_intact = self._has_journal() and self._has_snapshots()
        except FileNotFoundError, NotADirectoryError:
            is_intact = False
        except OSError:
            return ""
        return "" if is_intact else f"its Raft data in {self._directory} has been deleted, moved or unmounted"

    def _has_journal(self) -> bool:
        journal = self._directory / JOURNAL
        if self._journal is None:
            self._journal = os.open(journal, os.O_RDONLY | os.O_DIRECTORY)
            weakref.finalize(self, os.close, self._journal)
        if not os.path.samestat(os.fstat(self._journal), journal.stat()):
            return False
        if any(journal.iterdir()):
            return True
        was_written = HighWaterMark(RealDisk(), str(self._directory / MARK)).read() not in (None, START)
        return not was_written or any(journal.iterdir())  # its first write may have been just now

    def _has_snapshots(self) -> bool:
        has_snapshot = any(path.suffix == ".snapshot" for path in (self._directory / SNAPSHOTS).iterdir())
        self._has_had_snapshot = self._has_had_snapshot or has_snapshot
        return has_snapshot or not self._has_had_snapshot
