"""Makes plans, a page at a time, so that a large tree is never in memory as a whole."""

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.history_rpcs import Gap, Obstacle, PlanUndo, UndoCursor, UndoPage
from node.observability.history.archive import Archive
from node.observability.history.capture import PART_BYTES_MAX, PART_KEYS_MAX
from node.observability.history.listing import latest_by_reason
from node.observability.history.recorder import Recorder
from node.observability.history.reversal import Comparison
from node.observability.history.rows import Identity, identity_of
from node.observability.history.scan import scan
from node.observability.history.selection import Viewer
from node.observability.history.survey import Survey, Trace, make_survey, needles_for, outdated
from node.observability.traffic.merge import time_text
from raftstate.state.store import Store

SURVEYS_MAX = 4
_CURSOR_FORMAT = "survey"
"""A cursor of another format is outdated."""


class Planner:
    """Remembers the surveys of the plans in progress. That only saves time: another leader makes the same ones."""

    def __init__(self, recorder: Recorder, store: Callable[[], Store]) -> None:
        self._recorder = recorder
        self._store = store
        self._surveys: dict[tuple[PlanUndo, int], Survey] = {}

    async def page(self, viewer: Viewer, request: PlanUndo) -> UndoPage:
        """See `PlanUndo`. The first page has all objects that are not keys, because they may refer to each other."""
        cursor = request.cursor
        request = replace(request, cursor=None)
        if cursor and cursor.operation != _CURSOR_FORMAT:
            raise outdated()
        index = cursor.number if cursor else await self._recorder.use(_last_index)
        survey = self._surveys.pop((request, index), None) if cursor else None
        survey = survey or await make_survey(self._recorder, self._store(), viewer, request, index)
        count = len(survey.traces)
        if cursor and cursor.position[1] != count:
            raise outdated()

        point = survey.point if request.is_restore else 0
        comparison = Comparison(self._store, viewer, point)
        if cursor:
            end = cursor.position[0]
        else:
            comparison.page.obstacles += (_obstacle(request.selector, gap) for gap in latest_by_reason(survey.gaps))
            obstacles, skipped = survey.leftovers.named(self._store())
            comparison.page.obstacles += obstacles
            comparison.page.skipped += skipped
            end = sum(kind != h.KEY for (kind, _, _), _ in survey.traces)
            await self._compare(survey.traces[:end], comparison)
        keys_max = PART_KEYS_MAX if cursor else max(0, PART_KEYS_MAX - end)
        end += await self._compare(survey.traces[end : end + keys_max], comparison)

        page = comparison.finish()
        page.index = index
        page.point = survey.point
        if end < count:
            page.next = UndoCursor((end, count), index, _CURSOR_FORMAT)
            self._surveys[request, index] = survey
            if len(self._surveys) > SURVEYS_MAX:
                del self._surveys[next(iter(self._surveys))]
        return page

    async def _compare(self, traces: list[tuple[Identity, Trace]], comparison: Comparison) -> int:
        """Read the first reverted change of each object. Return how many objects were covered."""
        if not traces:
            return 0
        used_streams = {trace.stream for _, trace in traces}
        index, part = traces[0][1].first
        found = scan(
            self._recorder,
            after_index=traces[-1][1].first[0] - 1,
            before=(index, part + 1),
            needles=needles_for([identity for identity, _ in traces]),
            wants=lambda segment: segment.stream in used_streams,
        )
        are_keys = traces[0][0][0] == h.KEY
        size = 0
        remaining = iter(traces)
        identity, trace = next(remaining)
        done = 0
        async for _, record in found:
            if record.position != trace.first:
                continue
            changes = {identity_of(change): change for change in record.changes}
            while trace.first == record.position:
                if identity not in changes:
                    raise outdated()
                size += len(msgspec.msgpack.encode(comparison.add(changes[identity], trace)))
                done += 1
                if done == len(traces) or (are_keys and size > PART_BYTES_MAX):
                    return done
                identity, trace = next(remaining)
        raise outdated()


def _last_index(archive: Archive) -> int:
    """The store's index does not serve: after a restore, it is that of the snapshot until the next write."""
    return archive.manifest.index


def _obstacle(selector: h.Selector, gap: Gap) -> Obstacle:
    name = ", ".join(selector.objects) or f"{selector.prefix}*"
    return Obstacle(name, f"the history has a gap until {time_text(gap.until)}, which may hide changes: {gap.reason}")
