"""Reads the records of all streams in one order, without holding up the event loop."""

import math
import time
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from operator import attrgetter, itemgetter

from node.backend.fairness.scheduler import pause
from node.backend.protocol.history_rpcs import END, Position, WriteRecord
from node.errors import Refused
from node.observability.history.archive import Archive
from node.observability.history.recorder import Recorder
from node.observability.history.segments import Segment

CHANGES_PER_STEP = 250


async def scan(
    recorder: Recorder,
    *,
    after_index: int = 0,
    before: Position = END,
    needles: Sequence[bytes] = (b"",),
    wants: Callable[[Segment], bool] = lambda segment: True,
    deadline: float = math.inf,
) -> AsyncIterator[tuple[str, WriteRecord]]:
    """Yield streams and records, the newest first, and each once. Raises NodeError. For needles: `Archive.read`.

    ``deadline``: the monotonic time after which it reads no further segment.
    """

    def candidates(archive: Archive) -> list[tuple[Position, Segment]]:
        in_range = (item for item in archive.manifest.segments if item.last[0] > after_index and item.first < before)
        return [(item.last, item) for item in sorted(filter(wants, in_range), key=attrgetter("last"))]

    segments = await recorder.use(candidates)
    loaded: list[tuple[Position, str, WriteRecord]] = []
    work = 0
    while segments or loaded:
        if segments and (not loaded or segments[-1][0] > loaded[-1][0]):
            if time.monotonic() > deadline:
                raise Refused(
                    "the search of the history takes too long: name an object or a prefix, or a shorter period"
                )
            last, segment = segments.pop()
            records = await recorder.use(partial(Archive.read, segment=segment, needles=needles))
            loaded += ((item.position, segment.stream, item) for item in records if item.position <= last)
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
