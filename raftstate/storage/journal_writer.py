"""Writes the journal's files: appends and syncs groups of records, and creates and removes segments.

Segments, sync markers and closing marks are described in `raftstate.storage.journal_format`.
"""

import logging
import os
import threading
from collections.abc import Callable

from raftstate.errors import JournalFailed
from raftstate.storage.disk import Disk, DiskFile
from raftstate.storage.high_water_mark import HighWaterMark, Position
from raftstate.storage.journal_format import (
    FIRST_SEGMENT,
    FIRST_VERSION,
    RECORD_OVERHEAD,
    SYNC_MARKER_BYTES,
    Header,
    Kind,
    Record,
    SyncMarker,
    closing_mark,
    encode_record,
    segment_name,
)
from raftstate.storage.journal_recovery import TEMPORARY_SUFFIX, Recovered

log = logging.getLogger(__name__)

PREALLOCATE_BYTES = 4 << 20
"""The maximum space preallocated in the newest segment."""
INLINE_BYTES_MAX = 128 << 10
"""A group up to this size is encoded and written to the page cache faster than a thread can be woken."""


class Writer:
    """The journal's files. After opening, only the thread that is syncing may use it."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        recovery: Recovered,
        segment_bytes: int,
        entropy: Callable[[int], bytes],
        mark: HighWaterMark | None,
    ) -> None:
        self._disk, self._directory, self._mark = disk, directory, mark
        self._segment_bytes, self._entropy = segment_bytes, entropy
        self._preallocate_bytes = min(PREALLOCATE_BYTES, segment_bytes)
        self._segments, self._chain = recovery.segments, recovery.chain
        self._term, self._voted_for = recovery.state.term, recovery.state.voted_for
        self._lock = threading.Lock()
        self.failed: JournalFailed | None = None
        self._file: DiskFile | None = None
        self._header = recovery.header
        self.version = FIRST_VERSION if self._header is None else self._header.version
        """The version for later groups. The event loop may raise it at any time."""
        self._bytes = len(recovery.valid)
        # This excludes a sync marker at the end of the segment, because markers are not synced.
        self._durable_bytes = self._bytes - (
            SYNC_MARKER_BYTES if self._bytes and recovery.marked_bytes == self._bytes else 0
        )
        self._marker_due = False
        """Whether there is durable data that no sync marker covers yet."""
        self._due_closing_mark: tuple[str, bytes] | None = None
        """The previous segment's path and its closing mark, until the mark has been written."""
        self._oldest = recovery.segments.first_segment
        try:
            self._open(recovery)
        except OSError as error:
            raise self._fail(error) from error

    def _open(self, recovery: Recovered) -> None:
        for name in recovery.leftovers:
            self._disk.remove(self._path(name))
        header = recovery.header
        if recovery.torn_bytes:
            log.warning(
                "raft journal %s: truncated %d bytes of an incomplete write", self._directory, recovery.torn_bytes
            )
        if header is not None:
            name = segment_name(header.segment)
            if recovery.marked_bytes < len(recovery.valid) or self._disk.size(self._path(name)) > len(recovery.valid):
                self._rewrite(name, recovery)
            self._file = self._disk.open_append(self._path(name), self._preallocate_bytes)
        self._disk.sync_dir(self._directory)
        if self._mark is not None:
            self._mark.open(Position(recovery.end.segment, self._durable_bytes))

    def _rewrite(self, name: str, recovery: Recovered) -> None:
        """Replace the newest segment with a clean copy.

        Records that no sync marker covers may exist only in the page cache, and after a failed sync the kernel may
        even consider those pages clean. Syncing the old file would prove nothing, but writing a copy does.
        """
        sync_marker = self._sync_marker(recovery.commit_index).encode()
        copy = self._disk.create(self._path(name + TEMPORARY_SUFFIX))
        try:
            copy.append(recovery.valid + sync_marker)
            copy.sync()
        finally:
            copy.close()
        self._disk.rename(self._path(name + TEMPORARY_SUFFIX), self._path(name))
        self._durable_bytes = self._bytes
        self._bytes += len(sync_marker)

    def commit(
        self, records: list[Record], commit_index: int, durable_commit_index: int, on_durable: Callable[[], None]
    ) -> None:
        """Append, sync, and call `on_durable`. Blocks. Raises JournalFailed.

        Entries up to `durable_commit_index` are already committed and durable; those up to `commit_index` will be
        afterwards.
        """
        with self._lock:
            if self.failed is not None:
                raise self.failed
            try:
                new_segment = self._needs_segment()
                data = (
                    self._begin_segment(commit_index) if new_segment else self._due_sync_marker(durable_commit_index)
                )
                data += self._encode(records)
                assert self._file is not None
                self._file.append(data)
                self._file.sync()
                if new_segment:
                    self._disk.sync_dir(self._directory)
                    self._write_closing_mark()
                self._bytes += len(data)
                self._mark_durable(on_durable)
                self._write_sync_marker(commit_index)
                self._remove_old()
            except OSError as error:
                raise self._fail(error) from error

    def begin(self, records: list[Record], durable_commit_index: int) -> int:
        """Append without blocking and return the descriptor to sync before `finish`, or -1 if `commit` is needed."""
        if self.failed is not None:
            raise self.failed
        file = self._file
        if file is None or self._needs_segment():
            return -1
        size = 2 * SYNC_MARKER_BYTES  # the previous group's marker, and this group's
        for record in records:
            if record.kind is Kind.COMPACT:
                return -1  # files may have to be deleted
            size += RECORD_OVERHEAD + len(record.payload)
        if size > INLINE_BYTES_MAX or (fd := file.descriptor(size)) < 0:
            return -1
        try:
            data = self._due_sync_marker(durable_commit_index) + self._encode(records)
            file.append(data)
        except OSError as error:
            raise self._fail(error) from error
        self._bytes += len(data)
        return fd

    def finish(self, error: OSError | None, on_durable: Callable[[], None]) -> None:
        """Record that the data appended by `begin` is durable, unless ``error`` is set."""
        if self.failed is not None:
            raise self.failed
        if error is not None:
            raise self._fail(error) from error
        self._mark_durable(on_durable)

    def on_idle(self, durable_commit_index: int) -> None:
        """Write the sync marker and the high-water mark. Must not be called while a group is in flight."""
        if self.failed is not None or self._file is None:
            return
        if self._mark is not None:
            self._mark.flush()
        try:
            self._write_sync_marker(durable_commit_index)
        except OSError as error:
            raise self._fail(error) from error

    def _mark_durable(self, on_durable: Callable[[], None]) -> None:
        self._durable_bytes = self._bytes
        self._marker_due = True
        if self._mark is not None:
            assert self._header is not None
            self._mark.advance(self._header.segment, self._bytes)
        on_durable()

    def _write_sync_marker(self, durable_commit_index: int) -> None:
        # The marker is not synced: it reaches the disk with the next group or when the kernel writes back.
        sync_marker = self._due_sync_marker(durable_commit_index)
        if sync_marker:
            assert self._file is not None
            self._file.append(sync_marker)
            self._bytes += len(sync_marker)

    def _due_sync_marker(self, durable_commit_index: int) -> bytes:
        """Return the sync marker of the previous group, to be written after its records; b"" if already written.

        There is at most one marker per sync: a second marker after a torn one would make a torn tail look like
        damage.
        """
        if not self._marker_due:
            return b""
        self._marker_due = False
        return self._sync_marker(durable_commit_index).encode()

    def close(self, durable_commit_index: int = 0) -> None:
        """Write the last sync marker, as `on_idle` does, and close the files. Nothing is written afterwards."""
        with self._lock:
            if self._file is not None:
                try:
                    self.on_idle(durable_commit_index)
                except JournalFailed as error:
                    log.warning("raft journal %s: closed without its last sync marker: %s", self._directory, error)
                self._file.close()
                self._file = None
            if self._mark is not None:
                self._mark.close()
            if self.failed is None:
                self.failed = JournalFailed("the journal is closed")

    def _needs_segment(self) -> bool:
        header = self._header
        return header is None or self._bytes >= self._segment_bytes or header.version < self.version

    def _begin_segment(self, commit_index: int) -> bytes:
        """Start a segment. Its header seals the previous one, which must be durable up to `_durable_bytes`."""
        self._marker_due = False
        if self._file is not None:
            self._file.close()
        if self._header is not None:
            self._due_closing_mark = (
                self._path(segment_name(self._header.segment)),
                closing_mark(self._header, self._bytes),
            )
        number = 1 if self._header is None else self._header.segment + 1
        self._header = Header(
            number,
            self._entropy(16),
            self._segments.first_segment,
            self._durable_bytes,
            self._chain,
            self._term,
            self._voted_for,
            commit_index,
            self.version,
        )
        self._file = self._disk.create(self._path(segment_name(number)), self._preallocate_bytes)
        self._bytes = 0
        self._segments.begin(number)
        return self._header.encode()

    def _write_closing_mark(self) -> None:
        # The closing mark proves that the new segment is durable, so it must follow that segment's sync. Like a sync
        # marker, it is not synced itself.
        if self._due_closing_mark is not None:
            path, mark = self._due_closing_mark
            self._due_closing_mark = None
            file = self._disk.open_append(path)
            try:
                file.append(mark)
            finally:
                file.close()

    def _encode(self, records: list[Record]) -> bytes:
        parts: list[bytes] = []
        chain = self._chain
        for record in records:
            if record.kind is Kind.COMPACT:
                first_needed = max(self._segments.first_segment, self._segments.segment_of(record.idx))
                record = record._replace(payload=FIRST_SEGMENT.pack(first_needed))
            elif record.kind is Kind.VOTE:
                self._term, self._voted_for = record.term, record.payload[1:].decode() if record.payload else None
            self._segments.apply(record)
            part, chain = encode_record(record, chain)
            parts.append(part)
        self._chain = chain
        return b"".join(parts)

    def _sync_marker(self, commit_index: int) -> SyncMarker:
        assert self._header is not None
        return SyncMarker(self._header.nonce, self._header.segment, self._bytes, self._chain, commit_index)

    def _remove_old(self) -> None:
        if self._oldest < self._segments.first_segment:
            for number in range(self._oldest, self._segments.first_segment):
                self._disk.remove(self._path(segment_name(number)))
            self._disk.sync_dir(self._directory)
            self._oldest = self._segments.first_segment

    def _path(self, name: str) -> str:
        return os.path.join(self._directory, name)

    def _fail(self, error: OSError) -> JournalFailed:
        self.failed = JournalFailed(error)
        return self.failed
