"""A rotated file of JSON lines, each with the hash of the line before. All methods block, and may raise OSError.

Every file begins with a ``start`` record, so that its first lines cannot be removed unnoticed. The *position*, which
is saved with the Raft log, does the same for its last lines.
"""

import logging
import os
from collections.abc import Generator, Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import BinaryIO

import msgspec

from node.backend.protocol.audit_log_rpcs import GAP, START, Record
from node.host.files import write_private
from node.host.log_files import LogFile, RotatedFile, rotated_files
from node.host.paths import is_file
from node.host.stored_files import Damaged, decode_stored, json_of
from raftstate.clock import utc_now

log = logging.getLogger("lictor.audit_log")

NEW = "new"
ROTATED = "rotated"
MISSING = "missing"
"""Why a file was started: without a predecessor, after a rotation, or because another program removed it."""
HASH_CHARS = 32
LINK_BYTES = len(',"Previous":""}') + HASH_CHARS
"""The end of each line: the only part of a write that differs between servers."""
BLOCK_BYTES = 256 * 1024
_encode = msgspec.json.Encoder().encode
_decoder = msgspec.json.Decoder(Record)


def hash_of(line: bytes) -> str:
    """Return the hash of a line without its newline."""
    return sha256(line).hexdigest()[:HASH_CHARS]


def parse(line: bytes) -> Record | None:
    """Return a line's record; None if it is not one."""
    try:
        return _decoder.decode(line)
    except ValueError, RecursionError:
        return None


def marker(index: int, type: str, reason: str = "") -> Record:
    """Return a record about this server's log itself."""
    return Record(index, utc_now().isoformat(), type, reason=reason)


class Position(msgspec.Struct, frozen=True):
    """The end of a chain."""

    index: int = 0
    """Everything up to here is recorded, is noise, or is in a gap."""
    head: str = "0" * HASH_CHARS
    """The hash of the last line."""
    last_gap: Record | None = None
    name: str = ""
    """The configured path. A log at another path is another chain."""


class View(msgspec.Struct, frozen=True):
    """The lines of a chain at one moment, for another thread to read. Close ``active`` afterwards."""

    rotated: list[Path]
    """The oldest first."""
    active: BinaryIO | None
    size: int
    position: Position

    def files(self, *, oldest_first: bool = False) -> Generator[tuple[str, BinaryIO, int]]:
        """Yield each file's name, content and size. The caller must not keep the content."""
        active = [] if self.active is None else [(self.active.name, self.active, self.size)]
        yield from () if oldest_first else active
        for path in self.rotated if oldest_first else reversed(self.rotated):
            with suppress(FileNotFoundError), path.open("rb") as file:  # it may have expired since
                yield str(path), file, os.fstat(file.fileno()).st_size
        yield from active if oldest_first else ()

    def close(self) -> None:
        if self.active is not None:
            self.active.close()


def blocks_backwards(file: BinaryIO, size: int) -> Iterator[bytes]:
    """Yield a file in blocks of whole lines, the last block first. A last line without its newline is left out."""
    rest = b""
    is_last = True
    while size > 0:
        start = max(0, size - max(BLOCK_BYTES, len(rest)))
        block = os.pread(file.fileno(), size - start, start) + rest
        size = start
        if is_last:
            block = block[: block.rfind(b"\n") + 1]
            is_last = not block
        cut = block.find(b"\n") + 1 if start else 0
        rest = block[:cut]
        if cut < len(block):
            yield block[cut:]


class Chain:
    """One of a server's two logs. Only one thread may use it."""

    def __init__(self, settings: LogFile, position_file: Path, name: str) -> None:
        self._settings = settings
        self._path = Path(settings.path)
        self._position_file = position_file
        self._file: RotatedFile | None = None
        self.position = Position(name=name)
        self._saved = self.position
        self.is_new = False
        """Whether it has no line yet."""
        self._start_reason = MISSING
        self._size = -1

    def open(self) -> None:
        """Find the end of the chain, unless that has been done."""
        if self._file is not None:
            return
        self.is_new = True
        self._start_reason = NEW
        if (saved := self._saved_position()) is not None and saved.name == self.position.name:
            self.position = saved
            self._saved = saved
            self.is_new = False
            self._start_reason = MISSING
        file = RotatedFile(self._settings, 0o600)
        try:
            file.reopen_if_rotated()
            if not file.is_regular():
                raise OSError(f"{self._path} is not a regular file")
            if not self.is_new:
                self._resume(file)
            elif file.size():  # from another cluster, an earlier data directory, or Consul
                file.rotate()
        except OSError:
            file.close()
            raise
        self._file = file

    def _saved_position(self) -> Position | None:
        """Raises OSError."""
        file = self._position_file
        try:
            return decode_stored(file, file.read_bytes(), json_of(Position), "The audit log begins a new chain")
        except Damaged as error:
            log.warning("%s", error)
        except FileNotFoundError:
            pass
        return None

    def _resume(self, file: RotatedFile) -> None:
        """Continue after the last line, unless it is before the position: then the break must stay visible."""
        view = self._view()
        try:
            blocks = (block for _, content, size in view.files() for block in blocks_backwards(content, size))
            line = next(blocks, b"\n")[:-1].rpartition(b"\n")[2]
            last = parse(line)
            saved = self.position
            if last is None or not (saved.head in (hash_of(line), last.previous) or last.index > saved.index):
                return
            self.position = Position(max(last.index, saved.index), hash_of(line), saved.last_gap, saved.name)
            if view.active is not None:  # a crash may have cut a line short; the replay writes it again
                start = max(0, view.size - BLOCK_BYTES)
                while start and b"\n" not in os.pread(view.active.fileno(), BLOCK_BYTES, start):
                    start = max(0, start - BLOCK_BYTES)
                file.truncate(start + os.pread(view.active.fileno(), BLOCK_BYTES, start).rfind(b"\n") + 1)
            self._start_reason = MISSING if file.size() else ROTATED
        finally:
            view.close()

    def append(self, records: list[Record], first_index: int, index: int) -> None:
        """Write all of the records after ``first_index`` or none, and advance the position to ``index``."""
        file = self._file
        position = self.position
        assert file is not None
        head = position.head
        last_gap = position.last_gap
        if records or (self.is_new and index):
            if file.is_due():
                file.sync()
            if file.rotate_if_due() and self._start_reason != NEW:
                self._start_reason = ROTATED
            file.reopen_if_rotated()
            size = file.size()
            if not size:
                records = [marker(first_index, START, self._start_reason), *records]
            lines = [b""] if size not in (0, self._size) and not self._ends_with_newline(size) else []
            for record in records:
                record.previous = head
                lines.append(line := _encode(record))
                head = sha256(line).hexdigest()[:HASH_CHARS]
                if record.type == GAP:
                    last_gap = record
            lines.append(b"")
            file.write_all(data := b"\n".join(lines))
            self.is_new = False
            self._start_reason = MISSING
            self._size = size + len(data)
        self.position = Position(index, head, last_gap, position.name)

    def _ends_with_newline(self, size: int) -> bool:
        with self._path.open("rb") as file:
            return os.pread(file.fileno(), 1, size - 1) == b"\n"

    @property
    def is_synced(self) -> bool:
        return self.position == self._saved

    def sync(self) -> None:
        """Make the lines durable, and then the position."""
        if self._file is not None and not self.is_synced:
            if self.position.head != self._saved.head:
                self._file.sync()
            write_private(self._position_file, msgspec.json.encode(self.position))
            self._saved = self.position

    def view(self) -> View:
        """Return the current lines."""
        with suppress(OSError):  # a log that cannot be written may still be readable
            self.open()
        return View([], None, 0, self.position) if self.is_new else self._view()

    def _view(self) -> View:
        path = self._path
        rotated = rotated_files(path)
        if not is_file(path):
            return View(rotated, None, 0, self.position)
        active = path.open("rb")
        return View(rotated, active, os.fstat(active.fileno()).st_size, self.position)

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()
