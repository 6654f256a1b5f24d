"""Snapshot archives in Consul's format, so that the Consul CLI can save, verify, inspect and restore them. Pure.

    gzip of a tar archive:  meta.json   the state's log position
                            state.bin   the state
                            SHA256SUMS  the checksums of both
    state.bin:              a header, then records: a byte that names the type, and a value (msgpack)

Each Lictor record holds a part of a snapshot file (`raftstate.storage.snapshot_format`).
"""

import hashlib
import json
import re
import tarfile
import zlib
from collections.abc import Iterator
from typing import IO, Any

import msgpack

from raftstate.errors import SnapshotDamaged
from raftstate.storage.snapshot_format import MAGIC, SnapshotDecoder, SnapshotHeader

LICTOR_RECORD = 76
"""The type of Lictor's records. Consul numbers its own record types from 0, and displays unknown types by number."""
RECORD_BYTES = 256 * 1024
META_BYTES_MAX = 1 << 20
BESIDE_STATE_BYTES_MAX = 4 * META_BYTES_MAX
"""All of an archive that is not the state: headers, the other files, padding, and whatever follows its end."""
_GZIP = b"\x1f\x8b"
_BLOCK = 512
_READ_BYTES = 1 << 20
_META, _STATE, _SUMS = "meta.json", "state.bin", "SHA256SUMS"


class ArchiveWriter:
    """Builds a snapshot archive: call ``add`` for each part, then send the output of ``packed``.

    ``spool`` buffers the state meanwhile, because tar puts a file's size before its content.
    """

    def __init__(self, spool: IO[bytes]) -> None:
        self._spool = spool
        self._decoder = SnapshotDecoder("the state")
        self._sum = hashlib.sha256()
        self._size = 0

    def add(self, part: bytes) -> None:
        """Add a part of the snapshot file; the first holds its header."""
        if not self._size:
            for _ in self._decoder.feed(part):
                pass
            self._append(msgpack.packb({"LastIndex": self._header.index}))
        for start in range(0, len(part), RECORD_BYTES):
            self._append(bytes((LICTOR_RECORD,)) + msgpack.packb(part[start : start + RECORD_BYTES]))

    @property
    def index(self) -> int:
        """The state's log index."""
        return self._header.index

    @property
    def _header(self) -> SnapshotHeader:
        if (header := self._decoder.header) is None:
            raise ValueError("the first part of a snapshot must contain its header")
        return header

    def _append(self, data: bytes) -> None:
        self._spool.write(data)
        self._sum.update(data)
        self._size += len(data)

    def packed(self) -> Iterator[bytes]:
        """Yield the archive."""
        compressor = zlib.compressobj(level=1, wbits=31)
        for data in self._members():
            if output := compressor.compress(data):
                yield output
        yield compressor.flush()

    def _members(self) -> Iterator[bytes]:
        header = self._header
        info = {
            "Version": 1,
            "ID": f"{header.term}-{header.index}-{int(header.created * 1000)}",
            "Index": header.index,
            "Term": header.term,
            "Peers": None,
            "Configuration": {
                "Servers": [{"Suffrage": 0, "ID": name, "Address": name} for name in sorted(header.members)]
            },
            "ConfigurationIndex": 0,
            "Size": self._size,
        }
        meta = json.dumps(info).encode() + b"\n"
        sums = f"{hashlib.sha256(meta).hexdigest()}  {_META}\n{self._sum.hexdigest()}  {_STATE}\n".encode()
        yield _member(_META, len(meta), header.created) + _padded(meta)
        yield _member(_STATE, self._size, header.created)
        self._spool.seek(0)
        while data := self._spool.read(RECORD_BYTES):
            yield data
        yield bytes(-self._size % _BLOCK)
        yield _member(_SUMS, len(sums), header.created) + _padded(sums)
        yield bytes(2 * _BLOCK)


def _member(name: str, size: int, time_s: float) -> bytes:
    info = tarfile.TarInfo(name)
    info.size, info.mtime, info.mode = size, int(time_s), 0o600
    return info.tobuf(tarfile.GNU_FORMAT)


def _padded(data: bytes) -> bytes:
    return data + bytes(-len(data) % _BLOCK)


class SnapshotReader:
    """Extracts the snapshot from a saved file, which may be compressed, an archive, or both.

    A `SnapshotDecoder` must verify the output; ``finish`` verifies the archive. Errors are SnapshotDamaged, and name
    the source as ``where``.
    """

    def __init__(self, where: str, *, advice: str) -> None:
        self._where, self._advice = where, advice
        self._start: bytes | None = b""
        self._gzip: Any = None
        self._archive: _Archive | None = None
        self._is_raw = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the snapshot bytes contained in ``data``."""
        if self._start is not None:
            data = self._start + data
            if len(data) < len(_GZIP):
                self._start = data
                return
            self._start = None
            self._gzip = zlib.decompressobj(wbits=31) if data.startswith(_GZIP) else None
        if self._gzip is None:
            yield from self._unpacked(data)
            return
        while data:
            if self._gzip.eof:
                raise self._damaged("there is data after the end")
            try:
                # Bound the output of each step, so that a small file that expands to a huge one is read in pieces.
                unpacked = self._gzip.decompress(data, _READ_BYTES)
            except zlib.error as error:
                raise self._damaged(f"it cannot be decompressed ({error})") from None
            data = self._gzip.unconsumed_tail or self._gzip.unused_data
            yield from self._unpacked(unpacked)

    def _unpacked(self, data: bytes) -> Iterator[bytes]:
        if not data:
            return
        if not self._is_raw and self._archive is None:
            self._is_raw = data.startswith(MAGIC[: len(data)])
            self._archive = None if self._is_raw else _Archive(self._damaged)
        if self._archive is None:
            yield data
        else:
            yield from self._archive.feed(data)

    def finish(self) -> None:
        """End the input. Raises SnapshotDamaged if the file is truncated or the archive's checksums are wrong."""
        if self._start is not None or (self._gzip is not None and not self._gzip.eof):
            raise self._damaged("the data is truncated")
        if self._archive is not None:
            self._archive.finish()

    def _damaged(self, what: str) -> SnapshotDamaged:
        return SnapshotDamaged(self._where, what, advice=self._advice)


class _Archive:
    """A streaming reader of the tar archive."""

    def __init__(self, damaged: Any) -> None:
        self._damaged = damaged
        self._buffer = bytearray()
        self._name, self._remaining, self._padding = "", 0, 0
        self._texts = {_META: bytearray(), _SUMS: bytearray()}
        self._sums: dict[str, Any] = {_META: hashlib.sha256(), _STATE: hashlib.sha256()}
        self._records = _Records(damaged)
        self._ended = False
        self._beside_state_bytes = 0

    def feed(self, data: bytes) -> Iterator[bytes]:
        self._buffer += data
        self._beside_state_bytes += len(data)
        yield from self._read_buffer()
        if self._beside_state_bytes > BESIDE_STATE_BYTES_MAX:
            raise self._damaged("it is neither a snapshot nor an archive of one")

    def _read_buffer(self) -> Iterator[bytes]:
        while self._buffer and not self._ended:
            if self._remaining:
                part = bytes(self._buffer[: min(self._remaining, _READ_BYTES)])
                del self._buffer[: len(part)]
                self._remaining -= len(part)
                yield from self._add_member(part)
            elif self._padding:
                skipped = min(self._padding, len(self._buffer))
                del self._buffer[:skipped]
                self._padding -= skipped
            elif len(self._buffer) < _BLOCK:
                return
            else:
                self._begin_member(bytes(self._buffer[:_BLOCK]))
                del self._buffer[:_BLOCK]

    def _begin_member(self, block: bytes) -> None:
        if not any(block):
            self._ended = True
            return
        try:
            member = tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
        except tarfile.HeaderError:
            raise self._damaged("it is neither a snapshot nor an archive of one") from None
        is_known = member.name in (_META, _STATE, _SUMS)
        if (is_known or member.type not in (tarfile.XHDTYPE, tarfile.XGLTYPE)) and not (is_known and member.isreg()):
            raise self._damaged(f"the archive has an unknown file {member.name[:80]!r}")
        if member.name != _STATE and member.size > META_BYTES_MAX:
            raise self._damaged(f"{member.name[:80]!r} is too large")
        self._name, self._remaining, self._padding = member.name, member.size, -member.size % _BLOCK

    def _add_member(self, part: bytes) -> Iterator[bytes]:
        if self._name in self._sums:
            self._sums[self._name].update(part)
        if self._name in self._texts:
            self._texts[self._name] += part
        elif self._name == _STATE:
            self._beside_state_bytes -= len(part)
            yield from self._records.feed(part)

    def finish(self) -> None:
        expected_sums = dict(
            re.findall(r"^([0-9a-f]{64})  (\S+)$", self._texts[_SUMS].decode("utf-8", "replace"), re.M)
        )
        actual_sums = {sum_.hexdigest(): name for name, sum_ in self._sums.items()}
        if not self._ended and not expected_sums:
            raise self._damaged("the data is truncated")
        if expected_sums != actual_sums:
            raise self._damaged("the archive fails its checksums")


class _Records:
    """A streaming reader of the records in state.bin."""

    def __init__(self, damaged: Any) -> None:
        self._damaged = damaged
        # The header has one field. Without its extension, msgpack also applies the limits to what it skips.
        self._values = msgpack.Unpacker(raw=True, max_buffer_size=4 * _READ_BYTES, max_array_len=0, max_map_len=1)
        self._has_header, self._has_type = False, False

    def feed(self, data: bytes) -> Iterator[bytes]:
        try:
            self._values.feed(data)
            while True:
                if not self._has_header:
                    if self._values.tell() > META_BYTES_MAX:
                        raise self._damaged("the state has no header")
                    self._values.skip()
                    self._has_header = True
                if not self._has_type:
                    if not (type_ := self._values.read_bytes(1)):
                        return
                    if type_[0] != LICTOR_RECORD:
                        raise self._damaged(
                            "it is a Consul snapshot, whose state format Lictor cannot read: migrate from a "
                            "running Consul with lictor import"
                        )
                    self._has_type = True
                value = self._values.unpack()
                if not isinstance(value, bytes) or not value:
                    raise self._damaged("a record of the state is not bytes")
                self._has_type = False
                yield value
        except msgpack.OutOfData:
            return
        except (ValueError, msgpack.UnpackException) as error:
            raise self._damaged(f"the state cannot be read ({type(error).__name__})") from None
