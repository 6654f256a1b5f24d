"""Lists the history for one token. Nothing in a listing depends on the changes that the token may not read."""

import math
import time
from functools import cache, partial

import msgspec
from msgspec.structs import replace

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.history_rpcs import KEY, Entries, Entry, Gap, ListHistory, RowChange, WriteRecord
from node.observability.history.archive import Archive, seconds_of
from node.observability.history.excerpts import Excerpt
from node.observability.history.name_index import Condition
from node.observability.history.recorder import Recorder
from node.observability.history.scan import Shortcut, scan
from node.observability.history.segments import Segment
from node.observability.history.selection import Viewer, may_select, needles_of, selector_patterns, selects
from node.observability.history.streams import SERIES, has_only_keys

CHANGES_SHOWN = 20
VALUE_BYTES_MAX = 4 * 1024 * 1024
"""The limits for one entry, and for the values of a whole listing."""
SEARCH_S_MAX = 10.0
"""Few searches run at a time, and one that finds little reads the whole history."""


async def list_history(recorder: Recorder, viewer: Viewer, query: ListHistory) -> Entries:
    """See `ListHistory`. Raises NodeError."""
    until = query.until or math.inf
    with_keys = may_select(query.selector, KEY)

    def wants(segment: Segment) -> bool:
        is_in_period = seconds_of(segment.last_time) >= query.since and seconds_of(segment.first_time) <= until
        return is_in_period and (with_keys or not has_only_keys(segment.stream))

    listing = _Listing(viewer, query)
    selector = query.selector
    shortcut: Shortcut | None = None
    if query.operation:  # its first record ends the search, even if the token may not read it
        needles = [query.operation.encode()]
    elif selector.objects or selector.prefix or selector.service or selector.kinds:
        needles = needles_of(selector)
        shortcut = [partial(selector_patterns, selector), *listing.readable], listing.excerpt_with_others
    else:
        needles = viewer.needles()
        shortcut = listing.readable, Excerpt()
    before = (query.before, 0) if query.before else h.END
    deadline = time.monotonic() + SEARCH_S_MAX
    found = scan(recorder, before=before, needles=needles, wants=wants, shortcut=shortcut, deadline=deadline)
    async for _, record in found:
        if query.operation not in ("", record.operation):
            continue
        if query.since <= seconds_of(record.time) <= until:
            listing.add(record)
        if listing.more or (query.operation and record.is_first):
            break
    else:
        if query.operation in listing.entries:  # its beginning was evicted
            listing.entries[query.operation].can_undo = False
    if query.selector != h.Selector():
        await _find_others(recorder, listing)
    entries = list(listing.entries.values())
    coverage = await recorder.use(Archive.coverage)
    evicted = [gap for stream, gap in coverage.evicted.items() if with_keys or not has_only_keys(stream)]
    since = seconds_of(entries[-1].time) if listing.more else query.since
    gaps = [gap for gap in (*coverage.gaps, *latest_by_reason(evicted)) if gap.until >= since and gap.since <= until]
    gaps.sort(key=lambda gap: gap.until)
    return Entries(entries, listing.more, gaps, recorder.keeps_values, listing.next_before)


async def _find_others(recorder: Recorder, listing: _Listing) -> None:
    """Complete `Entry.has_others` for the writes with several records, of which the search has skipped some."""
    open_entries = {key: record for key, record in listing.divided.items() if not listing.entries[key].has_others}
    if not open_entries:
        return
    needles = [(record.operation or record.time).encode() for record in open_entries.values()]
    are_series = all(record.number for record in open_entries.values())

    def wants(segment: Segment) -> bool:
        return segment.stream == SERIES or not are_series

    shortcut = listing.readable, listing.excerpt_with_others
    async for _, record in scan(recorder, needles=needles, wants=wants, shortcut=shortcut):
        key = record.operation or record.index
        if key in open_entries:
            entry = listing.entries[key]
            entry.has_others = listing.has_others(record)
            if entry.has_others or record.is_first:
                del open_entries[key]
            if not open_entries:
                return


def latest_by_reason(gaps: list[Gap]) -> list[Gap]:
    """Return the latest gap for each reason."""
    return list({gap.reason: gap for gap in sorted(gaps, key=lambda gap: gap.last_index)}.values())


class _Listing:
    """Collects records, the newest first."""

    def __init__(self, viewer: Viewer, query: ListHistory) -> None:
        self._viewer = viewer
        self._query = query
        self._free_bytes = VALUE_BYTES_MAX
        self.entries: dict[str | int, Entry] = {}
        self.divided: dict[str | int, WriteRecord] = {}
        """A record of each entry that may have several."""
        self.more = False
        self.next_before = 0
        self.readable: list[Condition] = [] if viewer.token.allows_everything else [cache(viewer.patterns)]
        """The conditions for the changes that the token may read."""
        self.excerpt_with_others = Excerpt(viewer.needles(), self.readable, self._is_other)
        """It keeps enough for `has_others`."""

    def add(self, record: WriteRecord) -> None:
        changes = list(filter(self._is_listed, record.changes))
        if not changes:
            return
        key = record.operation or record.index
        if key not in self.entries:
            actor = self._viewer.actor(record.actor)
            if self._query.author not in actor.who_and_where.lower():
                return
            if len(self.entries) == self._query.limit:
                self.more = True
                self.next_before = record.index + 1
                return
            self.entries[key] = Entry(record.index, record.time, actor, id=record.id)
        entry = self.entries[key]
        entry.imported = record.is_import or any(change.cause == h.IMPORTED for change in changes)
        for change in changes:
            self._judge(entry, record, change)
        if len(changes) < len(record.changes):
            entry.has_others |= self.has_others(record)
        if record.number or record.part or record.has_next_part:
            self.divided[key] = record
        shown = changes[: CHANGES_SHOWN - len(entry.changes)]
        entry.omitted += len(changes) - len(shown)
        for change in shown:
            change.id = record.id
        entry.changes[:0] = [self._shown(change, record.index) for change in shown]

    def has_others(self, record: WriteRecord) -> bool:
        """Whether undoing a record would also revert objects that the selector does not match."""
        return any(map(self._is_other, record.changes))

    def _is_other(self, change: RowChange) -> bool:
        is_object = change.kind not in h.EVENT_KINDS
        return is_object and not selects(self._query.selector, change) and self._viewer.may_read(change)

    def _judge(self, entry: Entry, record: WriteRecord, change: RowChange) -> None:
        obstacle = change.obstacle
        change.can_undo = not (obstacle or record.canary or self._viewer.hidden_cause(change, record.index))
        entry.can_undo |= change.can_undo
        if obstacle and change.action == h.DELETED:
            entry.lost = entry.lost or h.Obstacle(change.object, obstacle)
            entry.lost_count += 1

    def _is_listed(self, change: RowChange) -> bool:
        change.services = self._viewer.readable_services(change)
        return selects(self._query.selector, change) and self._viewer.may_read(change)

    def _shown(self, change: RowChange, index: int) -> RowChange:
        if not (change.before or change.after):
            return change
        if hidden := self._viewer.hidden_cause(change, index):
            cause = h.IMPORTED if change.cause == h.IMPORTED else hidden
            return replace(change, before=None, after=None, withheld=h.NOT_KEPT, cause=cause)
        if self._query.omits_values:
            return replace(change, before=None, after=None)
        if self._free_bytes < 0:
            return replace(change, before=None, after=None, withheld=h.TOO_LARGE, cause="")
        self._free_bytes -= len(msgspec.msgpack.encode(change))
        return change
