"""The high-water mark: a small file beside the journal that records how far the journal is durable.

A journal cannot prove its own length: its sync markers vanish with a lost end, which then looks like a torn write.

The mark is overwritten after a sync of the journal, and is not synced itself. It is therefore never ahead of an
intact journal, but may be behind. An outdated, missing or torn mark only detects less. That makes it safe to run a
release that ignores the mark, and to go on if it cannot be written.
"""

import logging
import os.path
import struct
from contextlib import suppress
from typing import NamedTuple
from zlib import crc32

from raftstate.clock import boot_clock
from raftstate.storage.disk import Disk, DiskFile

log = logging.getLogger(__name__)

INTERVAL_S = 0.01
"""The least time between updates. One for every sync would add about a tenth to the journal's CPU time."""
_MAGIC = b"LICTORM\n"
_BODY = struct.Struct("<8sQQ")  # magic, segment, offset
_CRC = struct.Struct("<I")


class Position(NamedTuple):
    """A place in the journal's files. They only grow, even when the log is truncated or compacted."""

    segment: int
    offset: int


START = Position(0, 0)
"""The end of a journal that was never written."""


def _encode(segment: int, offset: int) -> bytes:
    body = _BODY.pack(_MAGIC, segment, offset)
    return body + _CRC.pack(crc32(body))


class HighWaterMark:
    """One mark's file."""

    def __init__(self, disk: Disk, path: str, interval_s: float = INTERVAL_S) -> None:
        self._disk, self._path, self._interval_s = disk, path, interval_s
        self._unwritten: tuple[int, int] | None = None
        self._due_at = 0.0
        self._file: DiskFile | None = None

    def read(self) -> Position | None:
        """Return the recorded position; None if the file is missing or unreadable."""
        try:
            data = self._disk.read(self._path, 0, _BODY.size + _CRC.size)
        except FileNotFoundError:
            return None
        except OSError as error:
            log.warning("raft journal: cannot read %s, so a lost end would go unnoticed: %s", self._path, error)
            return None
        _, segment, offset = _BODY.unpack_from(data.ljust(_BODY.size))
        if data != _encode(segment, offset):
            log.warning("raft journal: %s fails its checksum, so a lost end would go unnoticed", self._path)
            return None
        return Position(segment, offset)

    def open(self, end: Position) -> None:
        """Start recording, at the journal's durable `end`."""
        try:
            try:
                self._file = self._disk.open_append(self._path)
                self._file.overwrite(_encode(*end))
            except FileNotFoundError:
                self._file = self._disk.create(self._path)
                self._file.overwrite(_encode(*end))
                self._file.sync()
                self._disk.sync_dir(os.path.dirname(self._path))
        except OSError as error:
            self._give_up(error)

    def advance(self, segment: int, offset: int) -> None:
        """Record that the journal is durable up to here: now, or with the next update if the last was recent."""
        self._unwritten = segment, offset
        if (now := boot_clock()) >= self._due_at:
            self._due_at = now + self._interval_s
            self.flush()

    def flush(self) -> None:
        """Write the position that `advance` has held back, if any."""
        position, self._unwritten = self._unwritten, None
        if position is not None and self._file is not None:
            try:
                self._file.overwrite(_encode(*position))
            except OSError as error:
                self._give_up(error)

    def close(self) -> None:
        """Stop recording."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):
                file.close()

    def _give_up(self, error: OSError) -> None:
        log.warning("raft journal: %s is not updated until the next start: %s", self._path, error)
        self.close()
