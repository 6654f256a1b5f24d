"""Snapshot store of one server: files written in chunks and published atomically.

All methods block on the disk; call them off the event loop if they handle a lot of data. A store may be used from
several threads.
"""

import logging
import os.path
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from raftstate.errors import RaftError, SnapshotDamaged
from raftstate.storage.disk import Disk, DiskFile
from raftstate.storage.snapshot_format import SnapshotDecoder, SnapshotEncoder, SnapshotHeader, SnapshotSummary

__all__ = ["SnapshotMeta", "SnapshotStore", "SnapshotSummary", "SnapshotWriter", "inspect"]

log = logging.getLogger(__name__)

READ_BYTES = 1 << 20
RETAINED = 2
_SUFFIX = ".snapshot"
_TEMPORARY = ".tmp"
_INSPECT_ADVICE = "take another backup with `lictor snapshot save`, or use an older one"


class SnapshotMeta(msgspec.Struct, frozen=True):
    """A published snapshot: its log position, the members at that position, and its file."""

    index: int
    term: int
    members: dict[str, Any]
    name: str
    cluster_id: str = ""


class SnapshotStore:
    """The snapshots in one directory. Keeps the newest two, and older ones only while they are being read."""

    def __init__(self, disk: Disk, directory: str, *, clock: Callable[[], float] = time.time) -> None:
        self._disk, self._directory, self._clock = disk, directory, clock
        self._lock = threading.Lock()  # guards the three fields below
        self._verified: dict[str, SnapshotMeta] = {}  # verified by this process
        self._damaged: set[str] = set()
        self._readers: dict[str, int] = {}
        self._sequence = 0
        disk.make_dir(directory)
        for name in disk.listdir(directory):
            if name.endswith(_TEMPORARY):
                disk.remove(self._path(name))
        # A killed process may have left a snapshot whose name is not durable yet. The journal will be compacted up to
        # the snapshot found here, so the snapshot must survive a power failure.
        disk.sync_dir(directory)

    def begin(self, index: int, term: int, members: dict[str, Any], cluster_id: str = "") -> SnapshotWriter:
        """Start a snapshot of the state right after log entry (index, term). Raises OSError."""
        name = f"{index:020d}-{term:020d}{_SUFFIX}"
        self._sequence += 1
        header = SnapshotHeader(index, term, members, self._clock(), cluster_id)
        return SnapshotWriter(self, header, name, f"{name}.{self._sequence}{_TEMPORARY}")

    def latest(self, min_index: int = 0) -> SnapshotMeta | None:
        """Return the newest intact snapshot at or above `min_index`, or None.

        `min_index` is the journal's base. Entries below it exist only in a snapshot, so an older snapshot would leave
        a gap. Raises SnapshotDamaged if all recent enough snapshots are damaged. Each file is read in full the first
        time.
        """
        damage: SnapshotDamaged | None = None
        for name in self._names():
            try:
                meta = self._verify(name)
            except SnapshotDamaged as error:
                damage = damage or error
                continue
            if meta.index >= min_index:
                if damage is not None:
                    log.warning("snapshot %s is used because a newer one is damaged: %s", name, damage.what)
                return meta
        if damage is not None:
            raise damage
        return None

    def open(self, meta: SnapshotMeta) -> Iterator[bytes]:
        """Return the snapshot's verified chunks. The snapshot as a whole is verified when the iterator ends.

        The file is kept until the iterator is exhausted or closed. Raises SnapshotDamaged, OSError.
        """
        chunks = self._chunks(meta.name)
        next(chunks)  # from here on, closing or losing the iterator releases the file
        return chunks

    def _chunks(self, name: str) -> Iterator[bytes]:
        with self._lock:
            self._readers[name] = self._readers.get(name, 0) + 1
        try:
            yield b""
            decoder = SnapshotDecoder(self._path(name))
            yield from _read(self._disk, self._path(name), decoder)
            decoder.finish()
        except SnapshotDamaged:
            with self._lock:
                self._verified.pop(name, None)
                self._damaged.add(name)
            raise
        finally:
            with self._lock:
                self._readers[name] -= 1
                if not self._readers[name]:
                    del self._readers[name]
            self._prune()

    def _names(self) -> list[str]:
        names = self._disk.listdir(self._directory)
        return sorted((name for name in names if name.endswith(_SUFFIX)), reverse=True)

    def _verify(self, name: str) -> SnapshotMeta:
        path = self._path(name)
        with self._lock:
            if name in self._verified:
                return self._verified[name]
            if name in self._damaged:
                raise SnapshotDamaged(path, "an earlier read found it damaged")
        try:
            summary = inspect(self._disk, path, advice=None)
        except SnapshotDamaged as error:
            with self._lock:
                self._damaged.add(name)
            log.warning("%s", error)
            raise
        header = summary.header
        meta = SnapshotMeta(header.index, header.term, header.members, name, header.cluster_id)
        with self._lock:
            self._verified[name] = meta
        return meta

    def _publish(self, header: SnapshotHeader, temporary: str, name: str) -> SnapshotMeta:
        self._disk.rename(self._path(temporary), self._path(name))
        self._disk.sync_dir(self._directory)
        meta = SnapshotMeta(header.index, header.term, header.members, name, header.cluster_id)
        with self._lock:
            self._verified[name] = meta
            self._damaged.discard(name)
        self._prune()
        return meta

    def _prune(self) -> None:
        """Remove all but the newest two intact snapshots, sparing any that are being read."""
        with self._lock:
            retained_count = 0
            for name in self._names():
                if retained_count < RETAINED:
                    retained_count += name not in self._damaged
                elif name not in self._readers:
                    self._verified.pop(name, None)
                    self._damaged.discard(name)
                    self._disk.remove(self._path(name))

    def _path(self, name: str) -> str:
        return os.path.join(self._directory, name)


class SnapshotWriter:
    """A snapshot being written. It is invisible until `commit`; the store cleans up after an earlier crash."""

    def __init__(self, store: SnapshotStore, header: SnapshotHeader, name: str, temporary: str) -> None:
        self._store, self._header, self._name, self._temporary = store, header, name, temporary
        self._encoder = SnapshotEncoder(header)
        self._file: DiskFile | None = store._disk.create(store._path(temporary))
        self.bytes = 0
        """Bytes of state written so far."""
        try:
            self._file.append(self._encoder.start())
        except OSError:
            self.abort()
            raise

    def write(self, chunk: bytes) -> None:
        """Append one chunk of state. Raises OSError, after which the caller must call `abort`."""
        self._open_file().append(self._encoder.chunk(chunk))
        self.bytes += len(chunk)

    def commit(self) -> SnapshotMeta:
        """Sync and publish the snapshot, so that a restart finds it. Raises OSError."""
        file = self._open_file()
        file.append(self._encoder.finish())
        file.sync()
        file.close()
        self._file = None
        return self._store._publish(self._header, self._temporary, self._name)

    def abort(self) -> None:
        """Discard the snapshot. Does nothing after `commit`."""
        if self._file is not None:
            self._file.close()
            self._file = None
            self._store._disk.remove(self._store._path(self._temporary))

    def _open_file(self) -> DiskFile:
        if self._file is None:
            raise RaftError("the snapshot is already committed or aborted; begin another")
        return self._file


def inspect(disk: Disk, path: str, *, advice: str | None = _INSPECT_ADVICE) -> SnapshotSummary:
    """Read and verify a whole snapshot file. Raises SnapshotDamaged, OSError."""
    decoder = SnapshotDecoder(path, advice=advice)
    for _ in _read(disk, path, decoder):
        pass
    return decoder.finish()


def _read(disk: Disk, path: str, decoder: SnapshotDecoder) -> Iterator[bytes]:
    offset = 0
    while data := disk.read(path, offset, READ_BYTES):
        offset += len(data)
        yield from decoder.feed(data)
