"""Reads the records of all streams in one order, without holding up the event loop."""

import math
import time
from collections.abc import AsyncIterator, Callable, Sequence
from operator import attrgetter, itemgetter

from node.backend.fairness.scheduler import pause
from node.backend.protocol.history_rpcs import END, Position, WriteRecord
from node.errors import Refused
from node.observability.history.archive import Archive
from node.observability.history.excerpts import Excerpt
from node.observability.history.name_index import Condition
from node.observability.history.recorder import Recorder
from node.observability.history.segments import Segment

CHANGES_PER_STEP = 250
THREAD_S_MAX = 0.02
"""The thread also stores the writes, and serves the other searches."""
Shortcut = tuple[Sequence[Condition], Excerpt]


async def scan(
    recorder: Recorder,
    *,
    after_index: int = 0,
    before: Position = END,
    needles: Sequence[bytes] = (b"",),
    wants: Callable[[Segment], bool] = lambda segment: True,
    shortcut: Shortcut | None = None,
    deadline: float = math.inf,
) -> AsyncIterator[tuple[str, WriteRecord]]:
    """Yield streams and records, the newest first, and each once. Raises NodeError. For needles: `Archive.read`.

    ``shortcut``: see `Archive.search`.
    ``deadline``: the monotonic time after which it reads no further segment.
    """

    def candidates(archive: Archive) -> list[tuple[Position, Segment]]:
        in_range = (item for item in archive.manifest.segments if item.last[0] > after_index and item.first < before)
        return [(item.last, item) for item in sorted(filter(wants, in_range), key=attrgetter("last"))]

    def read_next(archive: Archive) -> list[tuple[Position, str, WriteRecord]]:
        """Skip segments within one call, because each call to the thread costs more than an index does."""
        pause_at = time.monotonic() + THREAD_S_MAX
        while segments:
            last, segment = segments.pop()
            records = archive.search(segment, needles, *shortcut) if shortcut else archive.read(segment, needles)
            if records or time.monotonic() > pause_at:
                return [(item.position, segment.stream, item) for item in records if item.position <= last]
        return []

    segments = await recorder.use(candidates)
    loaded: list[tuple[Position, str, WriteRecord]] = []
    work = 0
    while segments or loaded:
        if segments and (not loaded or segments[-1][0] > loaded[-1][0]):
            if time.monotonic() > deadline:
                raise Refused(
                    "the search of the history takes too long: name an object or a prefix, or a shorter period"
                )
            loaded += await recorder.use(read_next)
            loaded.sort(key=itemgetter(0))
            continue
        position, stream, record = loaded.pop()
        if position < before and record.index > after_index:
            before = position
            yield stream, record
            work += 1 + len(record.changes)
        if work >= CHANGES_PER_STEP:
            work = 0
            await pause()
