"""Lists the history for one token. Nothing in a listing depends on the changes that the token may not read."""

from __future__ import annotations

import math

import msgspec

from node.backend.protocol.history_rpcs import (
    KEY,
    TOO_LARGE,
    Entries,
    Entry,
    Gap,
    ListHistory,
    RowChange,
    WriteRecord,
)
from node.observability.history.archive import Archive, seconds_of
from node.observability.history.recorder import Recorder
from node.observability.history.scan import scan
from node.observability.history.segments import Segment
from node.observability.history.selection import Viewer, may_select, needles_of, selects
from node.observability.history.streams import has_only_keys

CHANGES_SHOWN = 20
VALUE_BYTES_MAX = 4 * 1024 * 1024
"""The limits for one entry, and for the values of a whole listing."""


async def list_history(recorder: Recorder, viewer: Viewer, query: ListHistory) -> Entries:
    """See `ListHistory`. Raises NodeError."""
    until = query.until or math.inf
    with_keys = may_select(query.selector, KEY)

    def wants(segment: Segment) -> bool:
        is_in_period = seconds_of(segment.last_time) >= query.since and seconds_of(segment.first_time) <= until
        return is_in_period and (with_keys or not has_only_keys(segment.stream))

    needles = [query.operation.encode()] if query.operation else needles_of(query.selector)
    listing = _Listing(viewer, query)
    async for _, record in scan(recorder, needles=needles, wants=wants):
        if query.operation not in ("", record.operation):
            continue
        if query.since <= seconds_of(record.time) <= until:
            listing.add(record)
        if listing.more or (query.operation and record.is_first):
            break
    else:
        if query.operation in listing.entries:  # its beginning was evicted
            listing.entries[query.operation].can_undo = False
    entries = list(listing.entries.values())
    coverage = await recorder.use(Archive.coverage)
    evicted = [gap for stream, gap in coverage.evicted.items() if with_keys or not has_only_keys(stream)]
    since = seconds_of(entries[-1].time) if listing.more else query.since
    gaps = [gap for gap in (*coverage.gaps, *_latest(evicted)) if gap.until >= since and gap.since <= until]
    gaps.sort(key=lambda gap: gap.until)
    return Entries(entries, listing.more, gaps, recorder.keeps_values)


def _latest(gaps: list[Gap]) -> list[Gap]:
    """Return the latest gap for each reason."""
    return list({gap.reason: gap for gap in sorted(gaps, key=lambda gap: gap.last_index)}.values())


class _Listing:
    """Collects records, the newest first."""

    def __init__(self, viewer: Viewer, query: ListHistory) -> None:
        self._viewer = viewer
        self._query = query
        self._free_bytes = VALUE_BYTES_MAX
        self.entries: dict[str | int, Entry] = {}
        self.more = False

    def add(self, record: WriteRecord) -> None:
        changes = list(filter(self._is_listed, record.changes))
        if not changes:
            return
        key = record.operation or record.index
        if key not in self.entries:
            if len(self.entries) == self._query.limit:
                self.more = True
                return
            self.entries[key] = Entry(record.index, record.time, self._viewer.actor(record.actor))
        entry = self.entries[key]
        entry.can_undo |= not record.canary and any(change.is_restorable for change in changes)
        shown = changes[: CHANGES_SHOWN - len(entry.changes)]
        entry.omitted += len(changes) - len(shown)
        entry.changes[:0] = map(self._within_limit, shown)

    def _is_listed(self, change: RowChange) -> bool:
        change.services = self._viewer.readable_services(change)
        return selects(self._query.selector, change) and self._viewer.may_read(change)

    def _within_limit(self, change: RowChange) -> RowChange:
        if not (change.before or change.after):
            return change
        if self._free_bytes < 0:
            return msgspec.structs.replace(change, before=None, after=None, withheld=TOO_LARGE)
        self._free_bytes -= len(msgspec.msgpack.encode(change))
        return change
