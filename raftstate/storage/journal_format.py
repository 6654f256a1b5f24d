"""The journal's file format: pure encoding and decoding.

A *segment* is a header followed by records. Each *record* carries its length, kind, term, index and a CRC32 that is
seeded with the previous record's CRC, across segments. Stale bytes from another position, or from an earlier use of
the file, therefore never pass as the next record.

A *sync marker* is a record outside that chain. It is written after a sync has returned, so a marker at offset X
proves that everything before X was durable. It is self-contained (its own CRC and offset, and the segment's nonce),
so it can be found after damage. This distinguishes the two causes of an unreadable record:

- no sync marker follows it: the torn tail of a write that was never synced, which may be truncated, unless the
  high-water mark (`raftstate.storage.high_water_mark`) shows otherwise;
- a sync marker follows it: acknowledged data is damaged, and the journal must be rejected.

A *closing mark* is a sync marker with the inverted nonce, at the end of a segment. It is written once the next
segment is durable, so a closing mark without a next segment proves that the newest segment was lost.

A header's *version* is 1, or from level 6 on the cluster's feature level. Every release rejects a version that it
does not know, and so cannot start on data that a newer one has finalized. All versions must keep the header's layout:
its checksum tells a newer version from damage.
"""

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple
from zlib import crc32

import msgspec

Entry = tuple[bytes, int, int]
"""A log entry as pysyncobj has it: (command, index, term)."""

FIRST_VERSION = 1
FIRST_VERSIONED_LEVEL = 6
"""The releases of the levels below accept only `FIRST_VERSION`."""


class Kind(IntEnum):
    """The type of a record. Zero is unused, so that a run of zero bytes never parses."""

    ENTRY = 1  # append (payload, index, term)
    TRUNCATE = 2  # remove the entries from `index` on: they conflicted
    COMPACT = 3  # remove the entries below `index`; payload: number of the first segment still needed
    RESET = 4  # a snapshot was installed: the log holds only the empty entry (b"", index, term)
    CLEAR = 5  # the log is empty
    VOTE = 6  # current term is `term`; payload: who got this server's vote


class Record(NamedTuple):
    """One change of the log or of term and vote."""

    kind: Kind
    term: int
    idx: int
    payload: bytes = b""


_RECORD = struct.Struct("<IIBQQ")  # crc, payload length, kind, term, index
_RECORD_TAIL = struct.Struct("<IBQQ")
_CRC = struct.Struct("<I")
FIRST_SEGMENT = struct.Struct("<Q")
RECORD_OVERHEAD = _RECORD.size
PAYLOAD_BYTES_MAX = 1 << 30

# This magic has 0xFFFFFFFF where a record has its length, so a sync marker never parses as a record.
_SYNC_MARKER_MAGIC = b"\x9dCRT\xff\xff\xff\xff"
_SYNC_MARKER = struct.Struct("<8s16sQQIQI")  # magic, nonce, segment, own offset, chain, commit index, crc
SYNC_MARKER_BYTES = _SYNC_MARKER.size

_HEADER_MAGIC = b"LICTORJ\n"
# magic, version, segment, nonce, first segment needed, previous segment's bytes, chain, term, commit index,
# length of the vote that follows
_HEADER = struct.Struct("<8sHQ16sQQIQQH")


def encode_vote(voted_for: str | None) -> bytes:
    """Encode a vote as a payload. None (no vote yet in this term) is distinct from an empty name."""
    return b"" if voted_for is None else b"\x01" + voted_for.encode()


def decode_vote(payload: bytes) -> str | None:
    """Inverse of `encode_vote`."""
    return payload[1:].decode() if payload else None


def encode_record(record: Record, chain: int) -> tuple[bytes, int]:
    """Return the encoded record, and the chained CRC that seeds the next record."""
    kind, term, index, payload = record
    tail = _RECORD_TAIL.pack(len(payload), kind, term, index)
    crc = crc32(payload, crc32(tail, chain))
    return _CRC.pack(crc) + tail + payload, crc


def decode_record(data: bytes, offset: int, chain: int) -> tuple[Record, int, int] | None:
    """Return (record, next offset, chain) for the record at `offset`, or None if there is no intact one."""
    start = offset + _RECORD.size
    if start > len(data):
        return None
    crc, length, kind, term, index = _RECORD.unpack_from(data, offset)
    if length > PAYLOAD_BYTES_MAX or start + length > len(data):
        return None
    payload = data[start : start + length]
    if crc32(payload, crc32(data[offset + 4 : start], chain)) != crc:
        return None
    try:
        return Record(Kind(kind), term, index, payload), start + length, crc
    except ValueError:
        return None


class Header(msgspec.Struct, frozen=True):
    """The start of a segment, with what is needed to replay from here once older segments are deleted.

    `previous_bytes` and `chain` seal the previous segment: it ends at that offset with that chain value, and all of
    it was durable before this header was written.
    """

    segment: int
    nonce: bytes
    first_segment: int
    previous_bytes: int
    chain: int
    term: int
    voted_for: str | None
    commit_index: int
    version: int = FIRST_VERSION

    def encode(self) -> bytes:
        """The header's bytes."""
        vote = encode_vote(self.voted_for)
        head = (
            _HEADER.pack(
                _HEADER_MAGIC,
                self.version,
                self.segment,
                self.nonce,
                self.first_segment,
                self.previous_bytes,
                self.chain,
                self.term,
                self.commit_index,
                len(vote),
            )
            + vote
        )
        return head + _CRC.pack(crc32(head))


def decode_header(data: bytes) -> tuple[Header, int] | None:
    """Return a segment's header and the offset after it, or None if it is not intact."""
    if len(data) < _HEADER.size:
        return None
    magic, version, segment, nonce, first, previous, chain, term, commit, vote_bytes = _HEADER.unpack_from(data)
    end = _HEADER.size + vote_bytes
    if magic != _HEADER_MAGIC or end + _CRC.size > len(data):
        return None
    if _CRC.unpack_from(data, end)[0] != crc32(data[:end]):
        return None
    voted_for = decode_vote(data[_HEADER.size : end])
    return Header(segment, nonce, first, previous, chain, term, voted_for, commit, version), end + _CRC.size


class SyncMarker(msgspec.Struct, frozen=True):
    """Proves that everything before `offset` of `segment` was durable, and records the commit index at that time."""

    nonce: bytes
    segment: int
    offset: int
    chain: int
    commit_index: int

    def encode(self) -> bytes:
        """The marker's bytes."""
        body = _SYNC_MARKER.pack(
            _SYNC_MARKER_MAGIC, self.nonce, self.segment, self.offset, self.chain, self.commit_index, 0
        )[: -_CRC.size]
        return body + _CRC.pack(crc32(body))


def decode_sync_marker(data: bytes, offset: int) -> SyncMarker | None:
    """Return the sync marker at `offset`, if it is intact and names that offset."""
    if not data.startswith(_SYNC_MARKER_MAGIC, offset) or offset + SYNC_MARKER_BYTES > len(data):
        return None
    _, nonce, segment, own_offset, chain, commit, crc = _SYNC_MARKER.unpack_from(data, offset)
    if own_offset != offset or crc32(data[offset : offset + SYNC_MARKER_BYTES - _CRC.size]) != crc:
        return None
    return SyncMarker(nonce, segment, own_offset, chain, commit)


def find_sync_markers(data: bytes, offset: int, segment: int, nonce: bytes | None) -> Iterator[SyncMarker]:
    """Yield this segment's sync markers at or after `offset`.

    If the header is lost, pass None as `nonce` to match any nonce.
    """
    position = data.find(_SYNC_MARKER_MAGIC, offset)
    while position >= 0:
        marker = decode_sync_marker(data, position)
        if marker is not None and marker.segment == segment and nonce in (None, marker.nonce):
            yield marker
        position = data.find(_SYNC_MARKER_MAGIC, position + 1)


def closing_mark(header: Header, offset: int) -> bytes:
    """Return the mark that ends this header's segment at `offset`, once the next segment is durable."""
    return SyncMarker(_inverted(header.nonce), header.segment, offset, 0, 0).encode()


def is_closed(data: bytes, offset: int, header: Header) -> bool:
    """Whether a segment has a closing mark at or after `offset`."""
    return any(find_sync_markers(data, offset, header.segment, _inverted(header.nonce)))


def _inverted(nonce: bytes) -> bytes:
    return bytes(byte ^ 0xFF for byte in nonce)


def segment_name(number: int) -> str:
    """File name of a segment; names sort in segment order."""
    return f"{number:016x}.journal"


def segment_number(name: str) -> int | None:
    """Number of the segment that has this file name; None for any other file."""
    stem, dot, suffix = name.partition(".")
    if not dot or suffix != "journal" or len(stem) != 16:
        return None
    try:
        return int(stem, 16)
    except ValueError:
        return None
