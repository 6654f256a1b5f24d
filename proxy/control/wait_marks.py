"""Turns a proxy's total waits into those of its last seconds. Pure: the time is passed in.

The proxy does this itself, because its reports are far apart while nobody watches. So the first report that a watcher
gets already shows a slowdown that has just begun.
"""

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from raftstate.model.proxy.waits import Waits, WaitWindow

WINDOW_S = 8.0
LATEST_S = 2.0
"""A window and its latest part begin at the newest mark that is this old. Marks are usually 3 s apart."""
MARK_INTERVAL_S_MIN = 1.0


class _Mark(NamedTuple):
    at: float
    totals: dict[tuple[str, str, bool, bool], Waits]


class WaitMarks:
    """The totals at a few recent moments. Times are monotonic."""

    def __init__(self) -> None:
        self._marks: deque[_Mark] = deque()

    def mark(self, totals: Iterable[Waits], now: float) -> None:
        """Remember the current totals."""
        marks = self._marks
        if not marks or now - marks[-1].at >= MARK_INTERVAL_S_MIN:
            marks.append(_Mark(now, {row.key: row for row in totals}))
        while len(marks) > 1 and marks[1].at <= now - WINDOW_S:
            marks.popleft()

    def window(self, totals: Iterable[Waits], now: float) -> WaitWindow:
        """Return the increase of the totals, the pairs with the most time first."""
        if not self._marks or now - self._marks[0].at < MARK_INTERVAL_S_MIN:
            return WaitWindow()
        start = self._mark_before(now - WINDOW_S)
        recent = self._mark_before(now - LATEST_S)
        rows = []
        for total in totals:
            earlier = start.totals.get(total.key)
            if total == earlier and not (total.open.counts or total.open_aside.counts):
                continue
            row = total.since(earlier)
            if row.ended.counts or row.open.counts or row.aside.counts or row.open_aside.counts:
                rows.append(replace(row, latest=total.since(recent.totals.get(total.key)).ended))
        rows.sort(key=lambda row: -row.ended.total_s - row.open.total_s)
        return WaitWindow(now - start.at, tuple(rows))

    def _mark_before(self, moment: float) -> _Mark:
        return next((mark for mark in reversed(self._marks) if mark.at <= moment), self._marks[0])
