"""Fills a server's gaps with the records of another, so that the history outlives each server."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import msgspec

from node.backend.protocol.declarations import OperatorRpc
from node.backend.protocol.history_rpcs import CopyHistory, Coverage, Gap, GetHistoryCoverage, WriteRecord
from node.observability.history import older
from node.observability.history.archive import Archive
from node.observability.history.recorder import Recorder
from node.observability.history.scan import scan

PAGE_BYTES = 1024 * 1024
Page = list[tuple[str, WriteRecord]]
CallServer = Callable[[OperatorRpc[Any]], Awaitable[bytes]]


async def copy_page(recorder: Recorder, request: CopyHistory) -> Page:
    """See `CopyHistory`."""
    page = []
    size = 0
    async for stream, record in scan(recorder, after_index=request.after_index, before=request.before):
        item = stream, record
        page.append(item)
        size += len(msgspec.msgpack.encode(item))
        if size >= PAGE_BYTES:
            break
    return page


async def fill_gaps(recorder: Recorder, call: CallServer) -> None:
    """Copy what another server has of this one's gaps. Raises NodeError."""
    own = await recorder.use(Archive.coverage)
    if not own.gaps:
        return
    # The other server must have applied every purge that this one has, or the copy would bring values back.
    request = GetHistoryCoverage(max(own.purge_index, *(gap.last_index for gap in own.gaps)))
    other = msgspec.msgpack.decode(await call(request), type=Coverage)
    if own.purge_index < other.purge_index <= request.index:  # a restore has removed that purge from the state
        await recorder.use(partial(Archive.discard, purge_index=other.purge_index))
        return
    for gap in reversed(own.gaps):
        if any(item.after_index <= gap.after_index and gap.last_index <= item.last_index for item in other.gaps):
            continue
        copy = await recorder.use(partial(_Copy, gap=gap, purge_index=own.purge_index))
        before = (gap.last_index + 1, 0)
        while page := msgspec.msgpack.decode(await call(CopyHistory(gap.after_index, before)), type=Page):
            await recorder.use(partial(copy.store, page))
            before = page[-1][1].position
        # Reading may have found damage there.
        other = msgspec.msgpack.decode(await call(request), type=Coverage)
        await recorder.use(partial(copy.finish, other))


class _Copy:
    """Stores the records of one gap. A purge or a disk error meanwhile voids it, and the next round starts again."""

    def __init__(self, archive: Archive, gap: Gap, purge_index: int) -> None:
        self._archive = archive
        self._gap = gap
        self._purge_index = purge_index

    def _is_valid(self, archive: Archive) -> bool:
        manifest = archive.manifest
        return archive is self._archive and manifest.purge_index == self._purge_index and self._gap in manifest.gaps

    def store(self, page: Page, archive: Archive) -> None:
        if self._is_valid(archive):
            for stream in sorted({stream for stream, _ in page}):
                archive.append(stream, [older.loaded(record) for name, record in reversed(page) if name == stream])
            archive.evict()

    def finish(self, other: Coverage, archive: Archive) -> None:
        if not self._is_valid(archive):
            return
        archive.manifest.gaps.remove(self._gap)
        for gap in _overlaps(self._gap, other.gaps):
            archive.add_gap(gap)
        for stream, gap in other.evicted.items():
            if gap.last_index > self._gap.after_index:
                archive.note_eviction(stream, gap)
        archive.save()


def _overlaps(gap: Gap, others: Sequence[Gap]) -> list[Gap]:
    """Return the parts of a gap that another server lacks too."""
    parts = (
        Gap(
            max(gap.after_index, other.after_index),
            min(gap.last_index, other.last_index),
            max(gap.since, other.since),
            min(gap.until, other.until),
            other.reason,
        )
        for other in others
    )
    return [part for part in parts if part.after_index < part.last_index]
