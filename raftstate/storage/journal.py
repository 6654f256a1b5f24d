"""Journal: the durable Raft log, with pysyncobj's interface and group commit off the event loop.

The event loop changes the log in memory (`add`, `deleteEntriesFrom`, `setCurrentTerm`, …) and calls `take_pending` to
collect those changes as a *group*. A thread then calls `Pending.sync`, which writes the whole group and returns once
it is durable. Without a thread (`journal_sync.py`), the sequence is `Pending.write`, an asynchronous fdatasync, and
`Pending.synced`. Nothing that depends on a change may leave the server before then.
"""

import os
import threading
from collections.abc import Callable
from typing import overload

from raftstate.errors import JournalDamaged, JournalFailed
from raftstate.storage.disk import Disk
from raftstate.storage.high_water_mark import HighWaterMark
from raftstate.storage.journal_format import FIRST_VERSIONED_LEVEL, Entry, Kind, Record, encode_vote
from raftstate.storage.journal_recovery import Recovered, recover
from raftstate.storage.journal_writer import Writer

__all__ = ["Entry", "Journal", "JournalDamaged", "JournalFailed", "Pending"]

SEGMENT_BYTES = 16 << 20


class Journal:
    """One server's Raft log, current term and vote, in a dedicated directory.

    Opening replays the directory. A torn tail that was never marked as durable is truncated with a warning;
    earlier damage raises JournalDamaged. All recovered data is durable when the constructor returns. All methods
    belong to the event loop's thread; only `Pending.sync` may run in another.

    A server opens it with `raftstate.storage.directory.open_journal`, which also detects lost data. That passes what
    it has `recovered`, and the `mark` to keep current.

    As in pysyncobj, positions in `deleteEntriesFrom`, `deleteEntriesTo` and `[]` count from the first kept entry.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        entropy: Callable[[int], bytes] = os.urandom,
        recovered: Recovered | None = None,
        mark: HighWaterMark | None = None,
    ) -> None:
        try:
            disk.make_dir(directory)
            recovery = recovered or recover(disk, directory)
        except OSError as error:
            raise JournalFailed(error) from error
        self._state = recovery.state
        self._commit_index = recovery.commit_index
        self._writer = Writer(disk, directory, recovery, segment_bytes, entropy, mark)
        self._buffer: list[Record] = []
        self._lock = threading.Lock()  # guards the three fields below, which the loop and the sync thread share
        self._outstanding: list[Pending] = []
        self._durable_index = self.last_index
        self._durable_vote = (self._state.term, self._state.voted_for)
        self.torn_bytes = recovery.torn_bytes
        """The bytes of an unfinished write that were truncated on opening."""

    # --- reading ---

    def __len__(self) -> int:
        return len(self._state.entries)

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._state.entries[item]

    @property
    def first_index(self) -> int:
        """Index of the first retained entry, which is called the base; 0 if the log is empty."""
        entries = self._state.entries
        return entries[0][1] if entries else 0

    @property
    def last_index(self) -> int:
        """Index of the last entry; 0 if the log is empty."""
        entries = self._state.entries
        return entries[-1][1] if entries else 0

    def term_at(self, index: int) -> int | None:
        """Term of the entry at `index`; None if it is compacted away or not there yet."""
        entries = self._state.entries
        if not entries:
            return None
        position = index - entries[0][1]
        return entries[position][2] if 0 <= position < len(entries) else None

    def getCurrentTerm(self) -> int:
        """The current term, which may not be durable yet."""
        return self._state.term

    def getVotedForNodeId(self) -> str | None:
        """The server that this one voted for in the current term."""
        return self._state.voted_for

    def getRaftCommitIndex(self) -> int:
        """A lower bound of the commit index, never above the last entry; at least 1, as pysyncobj expects."""
        return max(1, self._commit_index)

    # --- changing ---

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry. Raises ValueError if it leaves a gap."""
        self._append_record(Record(Kind.ENTRY, term, idx, command))

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Remove the entries from this position on, because they conflict with the leader's."""
        if entryFrom <= 0:
            self.clear()  # an empty log may start at any index
        elif entryFrom < len(self._state.entries):
            self._mark_not_durable_from(self._state.entries[entryFrom][1])
            self._append_record(Record(Kind.TRUNCATE, 0, self._state.entries[entryFrom][1]))

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Remove the entries before this position, because a snapshot covers them."""
        if entryTo >= len(self._state.entries):
            self.clear()
        elif entryTo > 0:
            self._append_record(Record(Kind.COMPACT, 0, self._state.entries[entryTo][1]))

    def compact_to(self, index: int) -> None:
        """Remove the entries below `index`, which stays as the base so that its term is known.

        Files are deleted once the next group is durable. Does nothing if `index` is below the base, and raises
        ValueError if it is beyond the last entry.
        """
        if index > self.last_index:
            raise ValueError(f"cannot compact to {index}: the log ends at {self.last_index}")
        if index > self.first_index:
            self._append_record(Record(Kind.COMPACT, 0, index))

    def reset_to(self, index: int, term: int) -> None:
        """Restart the log after (index, term), which an installed and already durable snapshot covers."""
        self._mark_not_durable_from(index)
        self._append_record(Record(Kind.RESET, term, index))

    def clear(self) -> None:
        """Remove every entry."""
        self._mark_not_durable_from(0)
        self._append_record(Record(Kind.CLEAR, 0, 0))

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Set the term and vote. The vote may be sent only once this is durable."""
        if (term, votedForNodeId) != (self._state.term, self._state.voted_for):
            self._append_record(Record(Kind.VOTE, term, 0, encode_vote(votedForNodeId)))

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Store the commit index as a hint, written with the next group. It never makes the journal dirty."""
        self._commit_index = max(self._commit_index, raftCommitIndex)

    def require_level(self, level: int) -> None:
        """Make releases below this feature level reject the journal, from the next group on."""
        if level >= FIRST_VERSIONED_LEVEL and level > self._writer.version:
            self._writer.version = level
            # Repeat the vote, so that there is a next group.
            self._append_record(Record(Kind.VOTE, self._state.term, 0, encode_vote(self._state.voted_for)))

    def onOneSecondTimer(self) -> None:
        """Required by pysyncobj's interface; does nothing."""

    # --- durability ---

    @property
    def dirty(self) -> bool:
        """Whether a change is not yet durable: buffered, or taken and not yet synced."""
        return bool(self._buffer or self._outstanding)

    @property
    def failed(self) -> JournalFailed | None:
        """Why this journal accepts no more writes; None while it is healthy."""
        return self._writer.failed

    @property
    def durable_index(self) -> int:
        """The highest index up to which the log in memory is on disk."""
        return self._durable_index

    @property
    def durable_term(self) -> int:
        """The current term that a restart would find."""
        return self._durable_vote[0]

    @property
    def durable_voted_for(self) -> str | None:
        """The vote that a restart would find."""
        return self._durable_vote[1]

    def take_pending(self) -> Pending | None:
        """Return the changes made since the last call, or None if there are none.

        Groups must be synced in the order they were taken. Raises JournalFailed after a failed sync.
        """
        if self._writer.failed is not None:
            raise self._writer.failed
        if not self._buffer:
            return None
        records, self._buffer = self._buffer, []
        vote = (self._state.term, self._state.voted_for)
        commit_index = min(self._commit_index, self.last_index)
        pending = Pending(self, records, self.last_index, vote, commit_index, self._durable_commit_index())
        with self._lock:
            self._outstanding.append(pending)
        return pending

    def on_idle(self) -> None:
        """While the journal is idle, write the last group's sync marker instead of leaving it for the next group.

        Does nothing while a group is outstanding. Raises JournalFailed.
        """
        if not self._outstanding:
            self._writer.on_idle(self._durable_commit_index())

    def close(self) -> None:
        """Sync the remaining changes and close the files. A failed journal is only closed."""
        try:
            if self._writer.failed is None:
                pending = self.take_pending()
                if pending is not None and len(self._outstanding) == 1:
                    pending.sync()
        finally:
            self._writer.close(0 if self._outstanding else self._durable_commit_index())

    def _destroy(self) -> None:
        self.close()

    def _append_record(self, record: Record) -> None:
        self._state.apply(record)
        self._buffer.append(record)

    def _durable_commit_index(self) -> int:
        """Return the highest index that is both committed and durable here."""
        return min(self._commit_index, self._durable_index)

    def _mark_not_durable_from(self, index: int) -> None:
        """Mark the entries from `index` on as not durable, regardless of any sync in flight."""
        with self._lock:
            self._durable_index = min(self._durable_index, max(0, index - 1))
            for pending in self._outstanding:
                pending.covers_index = min(pending.covers_index, max(0, index - 1))

    def _sync(self, pending: Pending) -> None:
        self._writer.commit(
            pending.records, pending.commit_index, pending.durable_commit_index, lambda: self._synced(pending)
        )

    def _write(self, pending: Pending) -> int:
        return self._writer.begin(pending.records, pending.durable_commit_index)

    def _finish(self, pending: Pending, error: OSError | None) -> None:
        self._writer.finish(error, lambda: self._synced(pending))

    def _synced(self, pending: Pending) -> None:
        with self._lock:
            self._outstanding.remove(pending)
            self._durable_index = max(self._durable_index, pending.covers_index)
            self._durable_vote = pending.vote


class Pending:
    """Changes taken from a journal, to be made durable together."""

    def __init__(
        self,
        journal: Journal,
        records: list[Record],
        covers_index: int,
        vote: tuple[int, str | None],
        commit_index: int,
        durable_commit_index: int,
    ) -> None:
        self._journal = journal
        self.records = records
        self.covers_index = covers_index
        self.vote = vote
        self.commit_index = commit_index
        """The index that is committed once this group is durable, as known when the group was taken."""
        self.durable_commit_index = durable_commit_index
        """The index that was already committed and durable before this group."""

    def sync(self) -> None:
        """Write and fdatasync; blocks. Raises JournalFailed, after which the server must stop."""
        self._require_oldest()
        self._journal._sync(self)

    def write(self) -> int:
        """Write without syncing, if the page cache can take it immediately, and return the descriptor to sync.

        `synced` must follow the sync. Returns -1, having done nothing, for a group that only `sync` can write. Raises
        JournalFailed.
        """
        self._require_oldest()
        return self._journal._write(self)

    def synced(self, error: OSError | None = None) -> None:
        """Record that the sync after `write` finished. Raises JournalFailed if it ended with an `error`."""
        self._require_oldest()
        self._journal._finish(self, error)

    def _require_oldest(self) -> None:
        if self._journal._outstanding[:1] != [self]:
            raise RuntimeError("journal groups must be synced once each, in the order they were taken")
