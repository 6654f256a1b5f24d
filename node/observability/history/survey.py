"""The first half of a plan: which objects it covers, and what has happened to each since its point.

A plan *reverts* some writes: those of one command, or all after a point. Each selected object returns to what it was
before the first of them. Any other write that has changed it afterwards is a conflict, unless it was itself undone.
"""

from collections import defaultdict
from collections.abc import Collection

import msgspec
from msgspec.structs import replace

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.history_rpcs import Gap, PlanUndo, Position, RowChange, WriteRecord
from node.errors import Refused
from node.observability.history import rows, streams
from node.observability.history.archive import DAY_S, Archive, seconds_of
from node.observability.history.leftovers import Leftovers
from node.observability.history.recorder import Recorder
from node.observability.history.rows import Identity
from node.observability.history.scan import scan
from node.observability.history.selection import Viewer, may_select, needles_of, selects
from node.observability.history.writes import find_write, index_at, records_of_command
from node.observability.traffic.merge import time_text
from raftstate.model.values.operations import point_of_undo
from raftstate.state.store import Store

NAMES_SEARCHED_MAX = 8


class Trace(msgspec.Struct, gc=False):
    """One object's changes, which are added from the newest to the oldest. It holds no values."""

    last_index: int
    last: int | None
    """The index of its last change, and its `rows.fingerprint` afterwards."""
    first: Position = (0, 0)
    stream: str = ""
    """The record of the first change that is reverted."""
    conflict: int = 0
    """The index of a later write that stands."""
    canary: str = ""
    is_imported: bool = False
    """What else the reverted writes were."""
    is_late: bool = False
    """Whether all of its changes came after the plan that was reviewed, so that it is only named."""
    _standing: int = 0
    """The latest write that the plan does not revert, and that no undo has cancelled."""
    _undo: int = 0
    _undo_point: int = 0
    """An undo has cancelled the changes after its point."""

    def add_reverted(self, stream: str, record: WriteRecord, change: RowChange) -> None:
        """Add a change that the plan reverts."""
        if self._undo:
            is_as_left = rows.fingerprint_after(change) in (None, self.last)
            if record.index > self._undo_point or not (is_as_left or self.stream):
                self._standing = self._standing or self._undo
        self.first = record.position
        self.stream = stream
        self.conflict = self.conflict or self._standing
        self.canary = self.canary or record.canary
        self.is_imported |= change.cause == h.IMPORTED

    def add_other(self, record: WriteRecord, change: RowChange, reviewed: int) -> None:
        """Add any other change."""
        if self._standing or (self._undo and record.index > self._undo_point):
            return
        before = rows.fingerprint_before(change)
        if before is not None and before == rows.fingerprint_after(change):  # only its position or its index
            return
        point = point_of_undo(record.operation)
        if point is None or record.index > reviewed:
            self._standing = record.index
        else:
            self._undo = record.index
            self._undo_point = point


class Survey(msgspec.Struct, frozen=True):
    """What the history says about a plan, up to an index."""

    index: int
    point: int
    """See `UndoPage.point`."""
    traces: list[tuple[Identity, Trace]]
    """Keys come last, in the order of a `scan`."""
    gaps: list[Gap]
    """Where it does not know what has happened."""
    leftovers: Leftovers


class _Scope(msgspec.Struct, frozen=True):
    """The objects of a plan, and the writes that it reverts. None of those is at or before ``after_index``."""

    objects: set[Identity]
    after_index: int
    reverted: Collection[int]
    leftovers: Leftovers
    late: Collection[Identity] = ()
    """See `Trace.is_late`."""


async def make_survey(recorder: Recorder, store: Store, viewer: Viewer, request: PlanUndo, index: int) -> Survey:
    """Read the history up to an index. Raises NodeError."""
    reviewed = min(request.reviewed or index, index)
    earlier = await recorder.use(Archive.coverage)  # a gap may be filled behind the search
    if request.is_restore:
        scope = await _scope_of_restore(recorder, store, viewer, request, reviewed, index)
    else:
        scope = await _scope_of_command(recorder, store, viewer, request, reviewed)
    traces: dict[Identity, Trace] = {}
    gaps = []
    needles = [msgspec.msgpack.encode(h.SNAPSHOT), *needles_for(scope.objects)]
    async for stream, record in scan(recorder, after_index=scope.after_index, before=(index + 1, 0), needles=needles):
        for change in record.changes:
            if change.kind == h.SNAPSHOT:
                at = seconds_of(record.time)
                gaps.append(Gap(record.index - 1, record.index, at, at, "a snapshot was restored"))
            if (identity := rows.identity_of(change)) not in scope.objects:
                continue
            if (trace := traces.get(identity)) is None:
                trace = Trace(record.index, rows.fingerprint_after(change), is_late=identity in scope.late)
                traces[identity] = trace
            if record.index in scope.reverted or trace.is_late:
                trace.add_reverted(stream, record, change)
            else:
                trace.add_other(record, change, reviewed)
    if sum(bool(trace.stream) for trace in traces.values()) < len(scope.objects):
        raise outdated()
    coverage = await recorder.use(Archive.coverage)
    gaps += (gap for gap in (*earlier.gaps, *coverage.gaps) if gap.last_index > scope.after_index)
    for stream, gap in coverage.evicted.items():
        if gap.last_index > scope.after_index and _may_hide_a_change(store, request, traces, stream, gap):
            gaps.append(gap)
    ordered = sorted(traces.items(), key=lambda item: (item[0][0] != h.KEY, item[1].first), reverse=True)
    return Survey(index, scope.after_index, ordered, gaps, scope.leftovers)


def outdated() -> Refused:
    """Return the error for a plan whose records are no longer the same."""
    return Refused("the history has changed while the plan was made: try again", http_status=409)


async def _scope_of_command(
    recorder: Recorder, store: Store, viewer: Viewer, request: PlanUndo, reviewed: int
) -> _Scope:
    write = await find_write(recorder, viewer, request)
    objects: set[Identity] = set()
    indexes = set()
    leftovers = Leftovers(viewer, request.selector)
    async for record in records_of_command(recorder, write):
        if record.index <= max(reviewed, write.index):
            objects.update(_selected(viewer, request.selector, record))
            indexes.add(record.index)
            leftovers.add(record)
    if not objects and not any(leftovers.named(store)):
        what = "none of the named objects" if request.selector != h.Selector() else "nothing that can be undone"
        text = f"write {write.index} has changed {what}. To list the writes: lictor history"
        raise Refused(text, reason="unknown-write", http_status=404)
    return _Scope(objects, min(indexes) - 1, indexes, leftovers)


async def _scope_of_restore(
    recorder: Recorder, store: Store, viewer: Viewer, request: PlanUndo, reviewed: int, index: int
) -> _Scope:
    days = recorder.settings.days_max
    if request.index:
        point = (await find_write(recorder, viewer, request)).index
    elif request.time < store.clock_us / 1e6 - days * DAY_S:
        raise Refused(f"the history keeps {days} days: for an earlier time, use a backup", http_status=409)
    else:
        point = await index_at(recorder, request.time)
    objects: set[Identity] = set()
    later: set[Identity] = set()
    leftovers = Leftovers(viewer, request.selector)
    needles = needles_of(request.selector)
    if h.SERVICE.encode() in needles:  # all services, whose nodes and checks have only their names
        needles += map(msgspec.msgpack.encode, (h.NODE, h.CHECK))
    async for _, record in scan(recorder, after_index=point, before=(index + 1, 0), needles=needles):
        if any(change.kind == h.SNAPSHOT for change in record.changes):
            raise _across_snapshot(record)
        (objects if record.index <= reviewed else later).update(_selected(viewer, request.selector, record))
        leftovers.add(record)
    return _Scope(objects | later, point, range(point + 1, reviewed + 1), leftovers, later - objects)


def _across_snapshot(record: WriteRecord) -> Refused:
    """Not even a part is safe, because the next write of an object has the snapshot's value as its old one."""
    return Refused(
        f"a snapshot was restored at {time_text(seconds_of(record.time))}, and the history does not know what that "
        f"has changed. Choose a later point, such as {record.id}, or copy earlier values from lictor history",
        http_status=409,
    )


def _selected(viewer: Viewer, selector: h.Selector, record: WriteRecord) -> list[Identity]:
    return [
        rows.identity_of(change)
        for change in record.changes
        if change.kind not in h.EVENT_KINDS and _has_selected_name(selector, change) and viewer.may_read(change)
    ]


def _has_selected_name(selector: h.Selector, change: RowChange) -> bool:
    """An object that was renamed matches under both names."""
    if selects(selector, change):
        return True
    old = change.before if change.kind in rows.RENAMABLE else None
    return old is not None and selects(selector, replace(change, name=old["Name"]))


def needles_for(objects: Collection[Identity]) -> list[bytes]:
    """Return byte strings, one of which is in every record with a change of these objects."""
    if len(objects) <= NAMES_SEARCHED_MAX:
        return [name.encode() for _, name, _ in objects]
    names = defaultdict(list)
    for kind, name, _ in objects:
        names[kind].append(name)
    return [(_common_prefix(group) or kind).encode() for kind, group in names.items()]


def _common_prefix(names: list[str]) -> str:
    first = min(names)
    for index, (low, high) in enumerate(zip(first, max(names), strict=False)):
        if low != high:
            return first[:index]
    return first


def _may_hide_a_change(store: Store, request: PlanUndo, traces: dict[Identity, Trace], stream: str, gap: Gap) -> bool:
    """Whether an eviction concerns a plan.

    A restore cannot know which objects the evicted writes have changed. An undo knows its objects, and a row or a
    tombstone tells when it was last written, so a busy writer elsewhere does not prevent it.
    """
    if request.is_restore:
        return may_select(request.selector, h.KEY) or not streams.has_only_keys(stream)
    return not streams.is_frequent(stream) and any(
        trace.last == rows.ABSENT
        and trace.last_index < gap.last_index
        and streams.may_hold(stream, kind)
        and (kind != h.KEY or store.kv_changed_at(name) > trace.last_index)
        for (kind, name, _), trace in traces.items()
    )
