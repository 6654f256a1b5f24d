"""One server's stored history: its segments, and the manifest that says what they cover.

Only what the manifest lists exists. After a crash, the Raft log or another server supplies the rest again.
"""

import logging
import os
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

import msgspec
from msgspec.structs import replace

from node.backend.protocol.history_rpcs import Coverage, Gap, WriteRecord
from node.config.settings import HistorySettings
from node.host.files import sync_directory, write_private
from node.host.stored_files import read_or_set_aside
from node.observability.history import name_index, older, streams
from node.observability.history.excerpts import Excerpt, positions_with
from node.observability.history.segments import Segment, SegmentDamaged, SegmentFiles
from node.security.ca.key_ring import KEY_BYTES, KeyRing, SealError
from node.security.ca.sealing import seal, unseal
from raftstate.state.requests import parse_time_us

log = logging.getLogger("lictor.history")

HISTORY = "history"
"""Its folder. That is in the Raft directory, because its indexes mean nothing in another log."""
SEGMENT_BYTES_MAX = 512 * 1024
SEGMENTS_MIN = 256
"""A small history has smaller segments, because it is evicted one segment at a time."""
INDEXED_AT_ONCE = 16
"""How many segments get a name index in one round. Each takes a few milliseconds."""
GAPS_MAX = 100
DAY_S = 86400
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(WriteRecord)


def _encode(record: WriteRecord) -> bytes:
    return _encoder.encode(record)


def _decode(data: bytes) -> WriteRecord:
    return older.loaded(_decoder.decode(data))


def seconds_of(time: str) -> float:
    """Return a record's time in seconds since the epoch; 0 if it has none."""
    return (parse_time_us(time) or 0) / 1e6


class Manifest(msgspec.Struct):
    """The content of ``manifest.json``."""

    key: bytes = b""
    """The key of the segments, sealed with the cluster key, so that a rotation need not rewrite them."""
    sealed_by: str = ""
    index: int = 0
    time_s: float = 0.0
    """Every write up to this index and time is stored, in a gap, evicted or expired."""
    purge_index: int = 0
    last_number: int = 0
    segments: list[Segment] = []
    gaps: list[Gap] = []
    evicted: dict[str, Gap] = {}
    clock_s: float = 0.0
    """See `node.observability.history.clock`."""


class Archive:
    """For one thread. All methods block. After an OSError or a NodeError, open it again."""

    def __init__(self, directory: Path, ring: KeyRing, settings: HistorySettings) -> None:
        self._path = directory / "manifest.json"
        self._ring = ring
        self._settings = settings
        self._segment_bytes = min(SEGMENT_BYTES_MAX, settings.bytes_max // SEGMENTS_MIN)
        directory.mkdir(mode=0o700, exist_ok=True)
        self.manifest, key = self._load()
        self._saved = b""
        self._files = SegmentFiles(directory, key)
        self._files.keep_only(self.manifest.segments)
        self._tails: dict[str, Segment] = {}

    def _load(self) -> tuple[Manifest, bytes]:
        advice = "The history will be copied from the other servers, if there are any"
        if (manifest := read_or_set_aside(self._path, Manifest, advice)) is not None:
            try:
                return manifest, unseal(manifest.key, self._ring, HISTORY)
            except SealError:
                log.warning("history: its cluster key is gone, so it will be copied from the other servers")
        return Manifest(), os.urandom(KEY_BYTES)

    def save(self) -> None:
        """Make everything durable."""
        manifest = self.manifest
        if manifest.sealed_by != (key_id := self._ring.active_id):
            manifest.key = seal(self._files.key, self._ring, HISTORY)
            manifest.sealed_by = key_id
        if (data := msgspec.json.encode(manifest)) != self._saved:
            self._files.sync()
            write_private(self._path, data)
            self._saved = data

    def coverage(self) -> Coverage:
        """Return what is missing."""
        return Coverage(list(self.manifest.gaps), dict(self.manifest.evicted), self.manifest.purge_index)

    def append(self, stream: str, records: Sequence[WriteRecord]) -> None:
        """Store records, which are in the order of their indexes."""
        encoded = list(map(_encode, records))
        offsets = list(accumulate(map(len, encoded), initial=0))
        start = 0
        while start < len(records):
            end = bisect_left(offsets, offsets[start] + self._segment_bytes, start + 1, len(records))
            end = bisect_right(records, _day(records[start]), start + 1, end, key=_day)
            self._append_frame(stream, records[start], records[end - 1], encoded[start:end])
            start = end

    def _append_frame(self, stream: str, first: WriteRecord, last: WriteRecord, frame: list[bytes]) -> None:
        tail = self._tails.get(stream)
        has_room = tail is not None and tail.size < self._segment_bytes
        if tail is None or not has_room or not tail.last_time.startswith(_day(first)) or tail.last > first.position:
            tail = Segment(self._next_number(), stream, first.position, last.position, first.time, last.time)
            self._tails[stream] = tail
            self.manifest.segments.append(tail)
        tail.last = last.position
        tail.last_time = max(tail.last_time, last.time)
        self._files.append(tail, frame)

    def _next_number(self) -> int:
        self.manifest.last_number += 1
        return self.manifest.last_number

    def read(self, segment: Segment, needles: Sequence[bytes] = (b"",)) -> list[WriteRecord]:
        """Return a segment's records whose encoded form contains a needle. A damaged segment becomes a gap."""
        return list(map(_decode, _containing(needles, self._encoded(segment))))

    def search(
        self, segment: Segment, needles: Sequence[bytes], conditions: Sequence[name_index.Condition], excerpt: Excerpt
    ) -> list[WriteRecord]:
        """Like `read`, but it may omit the records and changes that do not meet all the conditions."""
        index = self._files.read_index(segment) if conditions else None
        if index is None:
            return [_decode(excerpt.of(data, needles)) for data in _containing(needles, self._encoded(segment))]
        if not (found := name_index.needles_in(index, conditions)):
            return []
        if excerpt.example_conditions:
            excerpt = excerpt._replace(example_needles=name_index.needles_in(index, excerpt.example_conditions))
        records = _containing(found, self._encoded(segment))
        needles = sorted(needles, key=lambda needle: needle not in found)  # to find nothing takes longest
        wanted = (data for data in records if any(data.find(needle) >= 0 for needle in needles))
        return [_decode(excerpt.of(data, found)) for data in wanted]

    def _encoded(self, segment: Segment) -> list[bytes]:
        if segment not in self.manifest.segments:
            return []
        try:
            return self._files.read(segment)
        except SegmentDamaged as error:
            log.warning("history: %s; its records will be copied from the other servers", error)
            self._remove(segment)
            self.add_gap(_gap_of(segment, "a file was damaged"))
            return []

    def index_names(self) -> None:
        """Give the newest complete segments a name index, in the space that the records leave free."""
        growing = [tail for tail in self._tails.values() if tail.size < self._segment_bytes]
        indexed = self._files.index_sizes
        missing = [item for item in self.manifest.segments if item.number not in indexed and item not in growing]
        for segment in missing[-INDEXED_AT_ONCE:]:
            if self._free_bytes() < segment.size:
                return
            with suppress(OSError):  # such as a full disk; a search then reads the segment
                if encoded := self._encoded(segment):
                    self._files.write_index(segment, name_index.index_of(encoded))

    def _free_bytes(self) -> int:
        used = sum(item.size for item in self.manifest.segments) + sum(self._files.index_sizes.values())
        return self._settings.bytes_max - used

    def advance(self, index: int, time_s: float) -> None:
        """Note that all writes up to an index are accounted for."""
        if index > self.manifest.index:
            self.manifest.index = index
            self.manifest.time_s = time_s

    def skip_to(self, index: int, time_s: float, reason: str) -> None:
        """Note that the writes up to an index were not recorded."""
        manifest = self.manifest
        gap = Gap(manifest.index, index, manifest.time_s, time_s, reason)
        if manifest.gaps and manifest.gaps[-1].last_index == manifest.index:
            gap = replace(manifest.gaps.pop(), last_index=index, until=time_s)
        self.add_gap(gap)
        self.advance(index, time_s)

    def add_gap(self, gap: Gap) -> None:
        """Add a gap. If there are too many, the oldest two become one."""
        gaps = sorted([*self.manifest.gaps, gap], key=lambda item: item.after_index)
        if len(gaps) > GAPS_MAX:
            later = max(gaps[:2], key=lambda item: item.last_index)
            gaps[:2] = [replace(gaps[0], last_index=later.last_index, until=later.until)]
        self.manifest.gaps = gaps

    def note_eviction(self, stream: str, gap: Gap) -> None:
        """Remember how far a stream has been evicted."""
        evicted = self.manifest.evicted
        evicted[stream] = max(gap, evicted.get(stream, gap), key=lambda item: item.last_index)

    def evict(self) -> None:
        """Remove segments until the history has its size."""
        segments = self.manifest.segments
        sizes: Counter[str] = Counter()
        for segment in segments:
            sizes[segment.stream] += segment.size
        while (stream := streams.stream_to_evict(sizes, self._settings.bytes_max)) is not None:
            oldest = min((item for item in segments if item.stream == stream), key=lambda item: item.last)
            sizes[stream] -= oldest.size
            self._remove(oldest)
            gap = _gap_of(oldest, f"the history was full, so {streams.contents(stream)} were evicted")
            self.note_eviction(stream, replace(gap, after_index=0, since=0.0))
        while self._files.index_sizes and self._free_bytes() < 0:
            self._files.remove_index(min(self._files.index_sizes))

    def expire(self, now_s: float) -> None:
        """Remove what is too old, and remember how far that reaches."""
        manifest = self.manifest
        days = self._settings.days_max
        cutoff = now_s - days * DAY_S
        reason = f"changes expire after {days} days"
        expired = [gap for gap in (*manifest.gaps, *manifest.evicted.values()) if gap.until < cutoff]
        for segment in [item for item in manifest.segments if seconds_of(item.last_time) < cutoff]:
            self._remove(segment)
            expired.append(_gap_of(segment, reason))
        manifest.gaps = [gap for gap in manifest.gaps if gap.until >= cutoff]
        manifest.evicted = {stream: gap for stream, gap in manifest.evicted.items() if gap.until >= cutoff}
        for gap in expired:
            self.note_eviction(streams.EXPIRED, Gap(0, gap.last_index, 0.0, gap.until, reason))

    def purge(self, index: int, needles: Sequence[bytes], erase: Callable[[WriteRecord], bool]) -> None:
        """Rewrite the segments in which ``erase`` changes a record. A crash leaves either version of all of them."""
        for segment in list(self.manifest.segments):
            if any(map(erase, self.read(segment, needles))):
                records = self.read(segment)
                for record in records:
                    erase(record)
                segment.number = self._next_number()
                segment.size = 0
                self._files.append(segment, list(map(_encode, records)))
        self._finish_purge(index)

    def discard(self, purge_index: int) -> None:
        """Give up everything after a purge whose objects are unknown. The other servers have what remains."""
        manifest = self.manifest
        manifest.segments = []
        manifest.gaps = [Gap(0, manifest.index, 0.0, manifest.time_s, "this server has missed a purge")]
        self._tails.clear()
        self._finish_purge(purge_index)

    def _finish_purge(self, index: int) -> None:
        self.manifest.purge_index = index
        self.save()
        self._files.keep_only(self.manifest.segments)
        sync_directory(self._path.parent)

    def _remove(self, segment: Segment) -> None:
        self.manifest.segments.remove(segment)
        if self._tails.get(segment.stream) is segment:
            del self._tails[segment.stream]
        self._files.remove(segment)


def _containing(needles: Sequence[bytes], records: list[bytes]) -> list[bytes]:
    if len(records) > 100:  # most needles are in none of them
        joined = b"".join(records)
        needles = [needle for needle in needles if joined.find(needle) >= 0]
    return [records[number] for number in positions_with(needles, records)]


def _day(record: WriteRecord) -> str:
    return record.time[:10]


def _gap_of(segment: Segment, reason: str) -> Gap:
    times = seconds_of(segment.first_time), seconds_of(segment.last_time)
    return Gap(segment.first[0] - 1, segment.last[0], *times, reason)
