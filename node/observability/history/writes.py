"""Finds a write in the history, or explains why it is missing."""

from collections.abc import AsyncIterator

from node.backend.protocol.history_rpcs import Coverage, PlanUndo, WriteRecord
from node.errors import Refused
from node.observability.history.archive import Archive, seconds_of
from node.observability.history.recorder import Recorder
from node.observability.history.scan import scan
from node.observability.history.selection import Viewer
from node.observability.history.streams import SERIES


async def find_write(recorder: Recorder, viewer: Viewer, request: PlanUndo) -> WriteRecord:
    """Return a record of the write that a request names. Raises Refused.

    A write that the token may not read looks like one that does not exist, unless the caller knows its ID.
    """
    index = request.index
    is_hidden = False
    async for _, record in scan(recorder, after_index=index - 1, before=(index + 1, 0)):
        if request.id not in ("", record.id):
            raise _unknown(_foreign(request.id))
        if any(map(viewer.may_read, record.changes)):
            return record
        is_hidden = bool(record.changes)
    if is_hidden and request.id:
        raise Refused(f"Permission denied: this token may read no object of write {request.id}", http_status=403)
    raise _unknown(_why_missing(await recorder.use(Archive.coverage), viewer, request))


def _why_missing(coverage: Coverage, viewer: Viewer, request: PlanUndo) -> str:
    name = request.id or request.index
    for gap in coverage.gaps:
        if gap.after_index < request.index <= gap.last_index:
            return (
                f"the history has no write {name}, but a gap at that index: {gap.reason}. If another server has the "
                "write, it is copied within a minute"
            )
    evictions = [gap for gap in coverage.evicted.values() if request.index <= gap.last_index]
    if evictions:
        reasons = "; ".join(sorted({gap.reason for gap in evictions}))
        return f"the history has no write {name} any more: {reasons}. Recover its objects from a backup"
    if request.id:
        return _foreign(request.id)
    hidden = "" if viewer.token.allows_everything else " that this token may read"
    return f"the history has no write {name}{hidden}. To list the writes: lictor history"


def _foreign(id: str) -> str:
    return (
        f"write {id} was not made in this cluster. Check the ID, and use the address and the datacenter of the "
        "command that printed it. IDs do not outlast a disaster recovery"
    )


def _unknown(text: str) -> Refused:
    return Refused(text, reason="unknown-write", http_status=404)


async def records_of_command(recorder: Recorder, write: WriteRecord) -> AsyncIterator[WriteRecord]:
    """Yield all records of a write or of its series, the newest first. Raises Refused if one is missing."""
    series = write.operation if write.number else ""
    if series:
        found = scan(recorder, needles=[series.encode()], wants=lambda item: item.stream == SERIES)
    else:
        found = scan(recorder, after_index=write.index - 1, before=(write.index + 1, 0))
    later = None
    async for _, record in found:
        if series not in ("", record.operation):
            continue
        if not _is_next(record, later):
            break
        yield record
        if record.is_first:
            return
        later = record
    raise Refused(
        f"the history has only a part of write {write.index}, so it cannot be undone: the rest was evicted or is "
        "in a gap. Restore a backup instead",
        http_status=409,
    )


def _is_next(record: WriteRecord, later: WriteRecord | None) -> bool:
    """Whether no record is missing between this one and the later one."""
    if later is None:
        return not record.has_next_part
    if later.part:
        return record.position == (later.index, later.part - 1)
    return not record.has_next_part and record.number == later.number - 1


async def index_at(recorder: Recorder, time_s: float) -> int:
    """Return the index of the last write at or before a time; 0 if there is none.

    An index keeps a plan consistent even if the clocks of two leaders have disagreed.
    """
    coverage = await recorder.use(Archive.coverage)
    earlier = (gap.last_index for gap in (*coverage.gaps, *coverage.evicted.values()) if gap.until <= time_s)
    index = max(earlier, default=0)
    async for _, record in scan(
        recorder, after_index=index, wants=lambda item: seconds_of(item.first_time) <= time_s
    ):
        if seconds_of(record.time) <= time_s:
            return record.index
    return index
