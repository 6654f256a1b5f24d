"""The history's files. A segment is a sequence of frames: a length, a nonce, and records encrypted with AES-GCM.

A complete segment may have a second file with its encrypted `name_index`. That is a cache, so it is never synced.
"""

import os
from contextlib import suppress
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from node.backend.protocol.history_rpcs import Position
from node.host.paths import matching

_LENGTH_BYTES = 4
_NONCE_BYTES = 12
_frames = msgspec.msgpack.Decoder(list[bytes])


class Segment(msgspec.Struct, array_like=True, eq=False, gc=False):
    """One file, with records of one stream and one day."""

    number: int
    stream: str
    first: Position
    last: Position
    first_time: str
    last_time: str
    size: int = 0


class SegmentDamaged(Exception):
    """A segment's file is missing, truncated or altered."""


class SegmentFiles:
    """Reads and writes the segments in a directory. All methods block, and raise OSError."""

    def __init__(self, directory: Path, key: bytes) -> None:
        self._directory = directory
        self.key = key
        self._cipher = AESGCM(key)
        self._unsynced: set[Path] = set()
        self.index_sizes: dict[int, int] = {}
        """The bytes of each name index, by the number of its segment."""

    def _path(self, segment: Segment) -> Path:
        return self._directory / f"{segment.number}.segment"

    def _index_path(self, number: int) -> Path:
        return self._directory / f"{number}.names"

    def append(self, segment: Segment, records: list[bytes]) -> None:
        """Add a frame of encoded records."""
        nonce = os.urandom(_NONCE_BYTES)
        sealed = self._cipher.encrypt(nonce, msgspec.msgpack.encode(records), None)
        path = self._path(segment)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "wb") as file:
            segment.size += file.write(len(sealed).to_bytes(_LENGTH_BYTES) + nonce + sealed)
        self._unsynced.add(path)

    def read(self, segment: Segment) -> list[bytes]:
        """Return the encoded records. Raises SegmentDamaged."""
        records = []
        end = 0
        try:
            data = self._path(segment).read_bytes()
            while end < segment.size:
                nonce_at = end + _LENGTH_BYTES
                sealed_at = nonce_at + _NONCE_BYTES
                end = sealed_at + int.from_bytes(data[end:nonce_at])
                records += _frames.decode(self._cipher.decrypt(data[nonce_at:sealed_at], data[sealed_at:end], None))
        except FileNotFoundError, InvalidTag, ValueError:
            raise SegmentDamaged(f"{self._path(segment)} is missing or damaged") from None
        return records

    def write_index(self, segment: Segment, index: bytes) -> None:
        """Store a segment's name index. It is valid only for the segment as it is now."""
        nonce = os.urandom(_NONCE_BYTES)
        data = nonce + self._cipher.encrypt(nonce, index, msgspec.msgpack.encode(segment))
        self.index_sizes[segment.number] = len(data)
        path = self._index_path(segment.number)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(data)

    def read_index(self, segment: Segment) -> bytes | None:
        """Return a segment's name index; None if it has none. An invalid or unreadable one is deleted."""
        if segment.number not in self.index_sizes:
            return None
        try:
            data = self._index_path(segment.number).read_bytes()
            return self._cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], msgspec.msgpack.encode(segment))
        except OSError, InvalidTag, ValueError:
            self.remove_index(segment.number)
            return None

    def remove_index(self, number: int) -> None:
        """Delete the name index of a segment, if it has one."""
        if self.index_sizes.pop(number, None) is not None:
            self._index_path(number).unlink(missing_ok=True)

    def remove(self, segment: Segment) -> None:
        """Delete a segment's files."""
        self.remove_index(segment.number)
        self._path(segment).unlink(missing_ok=True)

    def keep_only(self, segments: list[Segment]) -> None:
        """Delete all other segments, and whatever was appended to these after their sizes were recorded."""
        sizes = {self._path(segment): segment.size for segment in segments}
        for path in matching(self._directory, "*.segment"):
            if path not in sizes:
                path.unlink()
            elif path.stat().st_size > sizes[path]:
                os.truncate(path, sizes[path])
        numbers = {self._index_path(segment.number): segment.number for segment in segments}
        self.index_sizes = {}
        for path in matching(self._directory, "*.names"):
            if path in numbers:
                self.index_sizes[numbers[path]] = path.stat().st_size
            else:
                path.unlink()

    def sync(self) -> None:
        """Make the appended frames durable."""
        for path in sorted(self._unsynced):
            with suppress(FileNotFoundError), path.open("rb") as file:
                os.fsync(file.fileno())
        self._unsynced.clear()
