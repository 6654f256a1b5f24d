"""Finds the records of a write, or of its whole operation, and plans their reversal a page at a time."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

import msgspec

from node.backend.protocol.history_rpcs import (
    END,
    EVENT_KINDS,
    KEY,
    PlanUndo,
    RowChange,
    UndoCursor,
    UndoPage,
    WriteRecord,
)
from node.errors import Refused
from node.observability.history.capture import PART_BYTES_MAX, PART_KEYS_MAX
from node.observability.history.recorder import Recorder
from node.observability.history.reversal import plan_reversal
from node.observability.history.scan import scan
from node.observability.history.selection import Viewer
from node.observability.history.streams import SERIES
from raftstate.state.store import Store


async def plan_undo(recorder: Recorder, store: Callable[[], Store], viewer: Viewer, request: PlanUndo) -> UndoPage:
    """See `PlanUndo`. Raises Refused if the write is unknown, or if any record of it is missing."""
    cursor = request.cursor
    operation = cursor.operation if cursor else await _series_of(recorder, viewer, request.index)
    page = _Page()
    async for record in _records(recorder, request.index, operation, cursor):
        if not _is_next(record, cursor):
            break
        record.changes = _revertible(viewer, record)
        if not page.add(record):
            return plan_reversal(store(), page.records, cursor)
        cursor = UndoCursor(record.position, record.number, operation)
        if record.is_first:
            return plan_reversal(store(), page.records, None)
    raise Refused(
        f"the history has only a part of write {request.index}, so it cannot be undone: the rest was evicted or is "
        "in a gap. Restore a backup instead",
        http_status=409,
    )


async def _series_of(recorder: Recorder, viewer: Viewer, index: int) -> str:
    """Return the series that a write belongs to, if any. A hidden write looks like one that does not exist."""
    async for record in _records(recorder, index, "", None):
        if _revertible(viewer, record):
            return record.operation if record.number else ""
    raise Refused(
        f"the history has no write {index} of a key, intention, configuration entry, policy or role that this "
        "token may read. To list the writes: lictor history",
        reason="unknown-write",
        http_status=404,
    )


def _revertible(viewer: Viewer, record: WriteRecord) -> list[RowChange]:
    return [change for change in record.changes if change.kind not in EVENT_KINDS and viewer.may_read(change)]


def _records(recorder: Recorder, index: int, series: str, cursor: UndoCursor | None) -> AsyncIterator[WriteRecord]:
    before = cursor.position if cursor else END
    if series:
        found = scan(recorder, before=before, needles=[series.encode()], wants=lambda item: item.stream == SERIES)
    else:
        found = scan(recorder, after_index=index - 1, before=min(before, (index + 1, 0)))
    return (record async for _, record in found if series in ("", record.operation))


def _is_next(record: WriteRecord, cursor: UndoCursor | None) -> bool:
    """Whether no record is missing between this one and the later one at the cursor."""
    if cursor is None:
        return not record.has_next_part
    index, part = cursor.position
    if part:
        return record.position == (index, part - 1)
    return not record.has_next_part and record.number == cursor.number - 1


class _Page:
    """One record, or several small ones that change different keys, as those of ``lictor kv import`` do."""

    def __init__(self) -> None:
        self.records: list[WriteRecord] = []
        self._keys: set[str] = set()
        self._bytes = 0

    def add(self, record: WriteRecord) -> bool:
        """Add a record; return False if it belongs on the next page."""
        if not record.changes:
            return True
        names = {change.name for change in record.changes}
        if self.records:
            are_keys = self.records[0].changes[0].kind == record.changes[0].kind == KEY
            fits = len(self._keys) + len(names) <= PART_KEYS_MAX and self._bytes < PART_BYTES_MAX
            if not (are_keys and fits and self._keys.isdisjoint(names)):
                return False
        self.records.append(record)
        self._keys |= names
        self._bytes += len(msgspec.msgpack.encode(record))
        return True
