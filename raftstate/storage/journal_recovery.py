"""Journal recovery: replays the records when a server starts.

`LogState` defines the meaning of the records. Both the running journal and recovery use it, so the state in memory
cannot differ from the state after a restart. `recover` only reads the directory.
"""

import bisect
import os.path
from typing import override

import msgspec

from raftstate.errors import JournalDamaged, NewerData
from raftstate.model.levels import LEVEL
from raftstate.storage.disk import Disk
from raftstate.storage.high_water_mark import START, Position
from raftstate.storage.journal_format import (
    FIRST_SEGMENT,
    SYNC_MARKER_BYTES,
    Entry,
    Header,
    Kind,
    Record,
    decode_header,
    decode_record,
    decode_sync_marker,
    decode_vote,
    find_sync_markers,
    is_closed,
    segment_name,
    segment_number,
)

TEMPORARY_SUFFIX = ".tmp"


class LogState(msgspec.Struct):
    """The log, current term and vote."""

    entries: list[Entry] = msgspec.field(default_factory=list)
    term: int = 0
    voted_for: str | None = None

    def apply(self, record: Record) -> None:
        """Apply one record. Raises ValueError if an entry would leave a gap in the log."""
        kind, term, index, payload = record
        entries = self.entries
        if kind is Kind.ENTRY:
            if entries and index != entries[-1][1] + 1:
                raise ValueError(f"entry {index} does not follow entry {entries[-1][1]}")
            entries.append((payload, index, term))
        elif kind is Kind.TRUNCATE:
            if entries:
                del entries[max(0, index - entries[0][1]) :]
        elif kind is Kind.COMPACT:
            if entries:
                del entries[: max(0, index - entries[0][1])]
        elif kind is Kind.RESET:
            entries[:] = [(b"", index, term)]
        elif kind is Kind.CLEAR:
            entries.clear()
        else:
            self.term, self.voted_for = term, decode_vote(payload)


class _UncompactedLog(LogState):
    """Keeps the compacted entries, which are needed again if the snapshot that covered them is damaged."""

    @override
    def apply(self, record: Record) -> None:
        if record.kind is not Kind.COMPACT:
            super().apply(record)


class SegmentMap(msgspec.Struct):
    """Tracks which segment holds each entry, and the first segment that is still needed."""

    first_segment: int = 1
    _first_index: list[int] = msgspec.field(default_factory=list)  # ascending, one per segment
    _segment: list[int] = msgspec.field(default_factory=list)
    _next_index: int = 0  # 0: the log is empty and may start anywhere

    def begin(self, segment: int) -> None:
        """Start a new segment, which receives all later records."""
        self._first_index.append(self._next_index)
        self._segment.append(segment)

    def apply(self, record: Record) -> None:
        """Account for one record written to the newest segment."""
        if record.kind is Kind.ENTRY:
            self._next_index = record.idx + 1
        elif record.kind is Kind.TRUNCATE:
            # Entries from here on will be written again, to the newest segment.
            self._first_index = [min(first, record.idx) for first in self._first_index]
            self._next_index = record.idx
        elif record.kind is Kind.COMPACT:
            self._drop_below(FIRST_SEGMENT.unpack(record.payload)[0])
        elif record.kind in (Kind.RESET, Kind.CLEAR):
            self._drop_below(self._segment[-1])
            self._first_index[-1] = 0
            self._next_index = record.idx + 1 if record.kind is Kind.RESET else 0

    def segment_of(self, index: int) -> int:
        """The segment that holds the live entry `index`."""
        return self._segment[max(0, bisect.bisect_right(self._first_index, index) - 1)]

    def _drop_below(self, segment: int) -> None:
        self.first_segment = max(self.first_segment, segment)
        keep = bisect.bisect_left(self._segment, self.first_segment)
        del self._segment[:keep], self._first_index[:keep]


class Recovered(msgspec.Struct):
    """The contents of a journal directory. `header` is None if it is empty."""

    state: LogState = msgspec.field(default_factory=LogState)
    segments: SegmentMap = msgspec.field(default_factory=SegmentMap)
    commit_index: int = 0
    chain: int = 0
    header: Header | None = None  # of the newest segment
    valid: bytes = b""  # the newest segment up to its last intact record
    marked_bytes: int = 0  # how much of that a sync marker covers, including the marker
    torn_bytes: int = 0  # unreadable bytes after it
    leftovers: list[str] = msgspec.field(default_factory=list)  # names of obsolete files

    @property
    def end(self) -> Position:
        """Where the intact data ends."""
        return START if self.header is None else Position(self.header.segment, len(self.valid))


def recover(disk: Disk, directory: str) -> Recovered:
    """Replay a journal. Raises JournalDamaged if data that was once durable has changed, or NewerData."""
    names = disk.listdir(directory)
    numbers = sorted(number for name in names if (number := segment_number(name)) is not None)
    recovery = Recovered(leftovers=[name for name in names if name.endswith(TEMPORARY_SUFFIX)])
    run = _consecutive_segments(disk, directory, numbers, recovery)
    if not run:
        return recovery
    _replay(disk, directory, run, recovery)
    if run[0] > recovery.segments.first_segment:
        missing = segment_name(run[0] - 1)
        raise JournalDamaged(os.path.join(directory, missing), 0, "the segment is missing")
    recovery.leftovers += [segment_name(number) for number in numbers if number < recovery.segments.first_segment]
    last_index = recovery.state.entries[-1][1] if recovery.state.entries else 0
    recovery.commit_index = min(recovery.commit_index, last_index)
    return recovery


def readable_parts(disk: Disk, directory: str) -> list[Recovered]:
    """Replay a damaged journal as far as possible. Return its unbroken parts, oldest first."""
    parts: list[Recovered] = []
    for name in disk.listdir(directory):
        path = os.path.join(directory, name)
        if segment_number(name) is None or (decoded := decode_header(data := disk.read(path))) is None:
            continue
        header, offset = decoded
        _reject_newer(path, header)
        if not parts or parts[-1].chain != header.chain:
            parts.append(Recovered(_UncompactedLog(term=header.term), chain=header.chain))
        end = _replay_until_break(path, data, header, offset, parts[-1])
        for marker in find_sync_markers(data, end, header.segment, header.nonce):
            if marker.offset >= end:
                parts.append(Recovered(_UncompactedLog(term=header.term), chain=marker.chain))
                end = _replay_until_break(path, data, header, marker.offset, parts[-1])
    return parts


def _replay_until_break(path: str, data: bytes, header: Header, offset: int, part: Recovered) -> int:
    """Add a segment's records from `offset` on to `part`. Return where the readable ones end."""
    part.segments.begin(header.segment)
    try:
        end, _ = _replay_segment(path, data, header, offset, None, part)
    except JournalDamaged as error:
        return error.offset
    return end


def _consecutive_segments(disk: Disk, directory: str, numbers: list[int], recovery: Recovered) -> list[int]:
    """Return the consecutive segments that end with the newest, omitting a segment torn during creation."""
    if not numbers:
        return []
    newest = os.path.join(directory, segment_name(numbers[-1]))
    data = disk.read(newest)
    if decode_header(data) is None:
        if any(find_sync_markers(data, 0, numbers[-1], None)):
            raise JournalDamaged(newest, 0, "the header fails its checksum")
        recovery.leftovers.append(segment_name(numbers[-1]))
        recovery.torn_bytes += len(data.rstrip(b"\0"))
        numbers = numbers[:-1]
    start = len(numbers) - 1
    while start > 0 and numbers[start - 1] == numbers[start] - 1:
        start -= 1
    return numbers[max(0, start) :]


def _reject_newer(path: str, header: Header) -> None:
    if header.version > LEVEL:
        raise NewerData(path, header.version, LEVEL)


def _replay(disk: Disk, directory: str, run: list[int], recovery: Recovered) -> None:
    """Replay the consecutive segments in `run` into `recovery`. Obsolete segments are removed from `run`."""

    def load(number: int) -> tuple[bytes, Header, int]:
        path = os.path.join(directory, segment_name(number))
        data = disk.read(path)
        decoded = decode_header(data)
        if decoded is None or decoded[0].segment != number:
            raise JournalDamaged(path, 0, "the header fails its checksum")
        _reject_newer(path, decoded[0])
        return data, *decoded

    # Segments that the newest header no longer needs may still exist, in any condition.
    first_needed = load(run[-1])[1].first_segment
    run[:] = [number for number in run if number >= first_needed] or run[-1:]
    data, header, offset = load(run[0])
    recovery.chain = header.chain
    recovery.state.term, recovery.state.voted_for = header.term, header.voted_for
    for number, next_number in zip(run, [*run[1:], None], strict=True):
        path = os.path.join(directory, segment_name(number))
        recovery.segments.first_segment = max(recovery.segments.first_segment, header.first_segment)
        recovery.segments.begin(number)
        recovery.commit_index = max(recovery.commit_index, header.commit_index)
        if next_number is None:
            end, recovery.marked_bytes = _replay_segment(path, data, header, offset, None, recovery)
            if any(find_sync_markers(data, end, number, header.nonce)):
                raise JournalDamaged(path, end, "a record fails its checksum")
            if is_closed(data, end, header):
                lost_segment = segment_name(number + 1)
                what = (
                    "the header fails its checksum"
                    if lost_segment in recovery.leftovers
                    else "the segment is missing"
                )
                raise JournalDamaged(os.path.join(directory, lost_segment), 0, what)
            recovery.header, recovery.valid = header, data[:end]
            recovery.torn_bytes += len(data[end:].rstrip(b"\0"))  # zeros are unused preallocated space
            return
        next_data, next_header, next_offset = load(next_number)
        end, _ = _replay_segment(path, data, header, offset, next_header.previous_bytes, recovery)
        if end != next_header.previous_bytes or recovery.chain != next_header.chain:
            raise JournalDamaged(path, end, "a record fails its checksum")
        data, header, offset = next_data, next_header, next_offset


def _replay_segment(
    path: str, data: bytes, header: Header, offset: int, limit: int | None, recovery: Recovered
) -> tuple[int, int]:
    """Apply the records up to `limit` or the first damaged one. Return (end, end of the last sync marker)."""
    marker_end = 0
    while limit is None or offset < limit:
        if (decoded := decode_record(data, offset, recovery.chain)) is not None:
            record, offset, recovery.chain = decoded
            try:
                recovery.state.apply(record)
            except ValueError as error:
                raise JournalDamaged(path, offset, str(error)) from error
            recovery.segments.apply(record)
            continue
        sync_marker = decode_sync_marker(data, offset)
        if (
            sync_marker is None
            or (sync_marker.segment, sync_marker.nonce) != (header.segment, header.nonce)
            or sync_marker.chain != recovery.chain
        ):
            break
        offset += SYNC_MARKER_BYTES
        marker_end = offset
        recovery.commit_index = max(recovery.commit_index, sync_marker.commit_index)
    return offset, marker_end
