"""A sidecar's traffic reports to its agent: when the next one is due, and which counters have changed."""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, filterfalse, islice
from operator import attrgetter

import msgspec

from proxy.control.wait_marks import WaitMarks
from proxy.logs.backlog import LogBacklog
from raftstate.model.proxy.breakdown import BY_SUBSET, BreakdownRow
from raftstate.model.proxy.draining import OpenCalls
from raftstate.model.proxy.external import STATES_MAX, ExternalState
from raftstate.model.proxy.route_traffic import RouteCounts
from raftstate.model.proxy.sidecar import SidecarAck, Watch
from raftstate.model.proxy.traffic import (
    CallerCounts,
    SidecarTraffic,
    Tap,
    TappedCall,
)
from raftstate.model.proxy.transparent import EgressCounts
from raftstate.model.proxy.waits import Waits, WaitWindow
from raftstate.model.values.pod_identity import may_be_mesh_name
from raftstate.model.wire import to_json
lazy from proxy.runtime.proxy import Proxy
lazy from proxy.workers.supervisor import WorkerGroup

CALLS_MAX = 1000
"""The maximum number of tapped calls queued for the agent; the oldest are dropped."""
ROUTE_BYTES_MAX = 192 * 1024
"""The maximum size of the route counts in one report, which must fit in a request to the agent."""
BREAKDOWN_BYTES_MAX = 128 * 1024
PATH_BYTES_MAX = 384 * 1024
WAIT_BYTES_MAX = 96 * 1024
WATCHED_INTERVAL_S_MAX = 10.0
"""A report interval up to this long means that someone is watching the traffic."""

_NEVER_REPORTED = CallerCounts("")


class TrafficReports:
    """The reports of one sidecar, whose counters began at ``since`` (Unix time)."""

    def __init__(self, sidecar: Proxy | WorkerGroup, since: float, backlog: LogBacklog | None = None) -> None:
        self._backlog = backlog or LogBacklog()
        self._sidecar, self._since = sidecar, since
        self._watch: Watch | None = None
        self._reported: dict[tuple[str, str], CallerCounts] = {}
        """The counts that the agent already has, by caller and destination."""
        self._sent_routes: dict[tuple[str, str], RouteCounts] = {}
        """The route counts that the agent already has, by listener and route."""
        self._sent_egress: dict[tuple[str, int], EgressCounts] = {}
        self._wait_marks = WaitMarks()
        self._due_at = 0.0
        self.wants_count = False
        """Whether the agent is waiting for the open calls."""
        self._failed, self._is_failing = 0, False
        """The number of failed and denied calls as of the last report, and whether that report increased it."""
        self._calls: deque[TappedCall] = deque(maxlen=CALLS_MAX)
        self.on_call: Callable[[], None] = lambda: None
        """Called when a tapped call is queued."""

    def reset(self) -> None:
        """Reset for a new agent process, which has no state and may not accept reports."""
        if self._watch is not None:
            self._tap(())
        self._watch = None
        self._reported.clear()
        self._sent_routes.clear()
        self._sent_egress.clear()
        self._calls.clear()
        self.wants_count = False
        self._due_at = 0.0

    def watch(self, watch: Watch) -> None:
        """Apply the agent's report interval and taps."""
        if watch.taps != (self._watch.taps if self._watch is not None else ()):
            self._tap(watch.taps)
        if self._watch is None or (watch.every_s, watch.breakdowns) != (self._watch.every_s, self._watch.breakdowns):
            self._due_at = 0.0
        self._watch = watch

    def _tap(self, taps: Sequence[Tap]) -> None:
        self._sidecar.tap(taps, self._buffer_call)

    def _buffer_call(self, call: TappedCall) -> None:
        self._calls.append(call)
        if len(self._calls) == 1:
            self.on_call()

    @property
    def is_requested(self) -> bool:
        """Whether the agent wants reports. It wants none from a process that was replaced."""
        return self._watch is not None

    @property
    def is_watched(self) -> bool:
        """Whether someone is watching the traffic."""
        return self._watch is not None and self._watch.every_s <= WATCHED_INTERVAL_S_MAX

    def failures_started(self) -> bool:
        """Whether calls have started to fail or be denied since the last report. If so, the next report is due at
        once.
        """
        has_started = not self._is_failing and _failed(self._sidecar.report().traffic) > self._failed
        if has_started:
            self._due_at = 0.0
        return has_started

    def report_if_due(self, now: float) -> SidecarTraffic | None:
        """Return the next report if it is due. ``now`` is in seconds, from any clock."""
        if self._watch is None or now < self._due_at:
            return None
        report = self._sidecar.report()
        changed = self._changed_counts(report.traffic)
        return SidecarTraffic(
            self._since,
            tuple(counts for counts in changed if not counts.destination),
            self._sidecar.config.mode,
            tuple(counts for counts in changed if counts.destination),
            ejected=report.ejected,
            plaintext=report.plaintext,
            redirection=report.redirection,
            observations=report.observations,
            routes=self._changed_routes(report.routes),
            breakdown=self._take_breakdown(self._watch.breakdowns),
            watched=self._watch.breakdowns,
            egress=tuple(item for item in report.egress if self._sent_egress.get((item.host, item.port)) != item),
            waits=self._recent_waits(report.waits, now) if self._watch.waits else None,
        )

    def _recent_waits(self, totals: Sequence[Waits], now: float) -> WaitWindow:
        window = self._wait_marks.window(totals, now)
        return WaitWindow(window.elapsed_s, _first_bytes(window.rows, WAIT_BYTES_MAX))

    def _changed_counts(self, all_counts: Sequence[CallerCounts]) -> list[CallerCounts]:
        """Return the counts that the agent lacks. If their paths do not all fit, the oldest news goes first."""
        changed = [counts for counts in all_counts if self._reported.get(_key(counts)) != counts]
        with_paths = [counts for counts in changed if len(counts.requests) > 1]
        with_paths.sort(key=lambda counts: self._reported.get(_key(counts), _NEVER_REPORTED).last_call)
        fitting = _first_bytes(with_paths, PATH_BYTES_MAX) or with_paths[:1]
        return [*(counts for counts in changed if len(counts.requests) <= 1), *fitting]

    def make_due(self) -> bool:
        """Send the next report with the next acknowledgement. Return whether the agent wants reports."""
        self._due_at = 0.0
        return self._watch is not None

    def _take_breakdown(self, watched: Sequence[str]) -> tuple[BreakdownRow, ...]:
        """Return the calls since the previous report. They are never sent again, so none is counted twice."""
        rows = [row for row in self._sidecar.take_breakdown() if _is_wanted(row, watched)]
        return _first_bytes(rows, BREAKDOWN_BYTES_MAX)

    def _changed_routes(self, routes: Sequence[RouteCounts]) -> tuple[RouteCounts, ...]:
        """Return the counts that the agent does not have yet. If they do not all fit, the smallest changes are sent
        in a later report.
        """
        current = {(counts.listener, counts.route): counts for counts in routes}
        self._sent_routes = sent = {key: counts for key, counts in self._sent_routes.items() if key in current}
        unsent = {
            key: counts.requests - (sent[key].requests if key in sent else 0) for key, counts in current.items()
        }
        changed = [current[key] for key in sorted(unsent, key=lambda key: -unsent[key]) if unsent[key]]
        return _first_bytes(changed, ROUTE_BYTES_MAX)

    def mark_reported(self, report: SidecarTraffic, now: float) -> None:
        """Record that the agent has accepted a report."""
        if self._watch is not None:
            # Reports are sent with acknowledgements, whose timing varies slightly.
            self._due_at = now + self._watch.every_s * 0.9
        self._reported.update({_key(counts): counts for counts in (*report.callers, *report.refused)})
        self._sent_routes.update({(counts.listener, counts.route): counts for counts in report.routes})
        self._sent_egress.update({(counts.host, counts.port): counts for counts in report.egress})
        failed_before, self._failed = self._failed, _failed(self._reported.values())
        self._is_failing = self._failed > failed_before

    def next_ack(self, now: float, version: int) -> SidecarAck:
        """Return the next acknowledgement.

        ``now`` is as for `report_if_due`. ``version`` is the last configuration version that was applied.
        """
        sidecar = self._sidecar
        ack = SidecarAck(
            traffic=self.report_if_due(now),
            calls=self.take_calls(),
            providers_to_refresh=sidecar.providers_to_refresh(),
            version=version,
            has_old_tls=sidecar.has_old_tls,
        )
        if not self.is_requested:
            return ack
        report = sidecar.status()
        self._wait_marks.mark(report.waits, now)
        return msgspec.structs.replace(
            ack,
            error=report.error,
            demands=sidecar.take_demands(),
            mirrored=report.mirrored,
            log=self._backlog.drain(),
            external=_truncate_states(report.external),
        )

    async def take_open_calls(self) -> OpenCalls | None:
        """Return the open calls if the agent has asked for them."""
        if not self.wants_count:
            return None
        self.wants_count = False
        return await self._sidecar.open_calls()

    def take_calls(self) -> tuple[TappedCall, ...]:
        """Return and clear the queued calls."""
        queued = tuple(self._calls)
        self._calls.clear()
        return queued


def _is_wanted(row: BreakdownRow, watched: Sequence[str]) -> bool:
    """Whether the agent needs a row. It always needs the totals of named subsets and of Kubernetes Services."""
    if row.service in watched:
        return True
    return row.by == BY_SUBSET and (bool(row.name) or may_be_mesh_name(row.service))


def _first_bytes[T](rows: Sequence[T], bytes_max: int) -> tuple[T, ...]:
    """Return as many of the first rows as fit in this much JSON."""
    sizes = accumulate(len(to_json(row)) for row in rows)
    return tuple(row for row, size in zip(rows, sizes, strict=True) if size <= bytes_max)


def _truncate_states(states: tuple[ExternalState, ...]) -> tuple[ExternalState, ...]:
    """Return at most `STATES_MAX` states, which is the agent's limit. Failing services take priority."""
    if len(states) <= STATES_MAX:
        return states
    failing = islice(filter(attrgetter("error"), states), STATES_MAX)
    return (*failing, *filterfalse(attrgetter("error"), states[:STATES_MAX]))[:STATES_MAX]


def _failed(all_counts: Iterable[CallerCounts]) -> int:
    return sum(item.errors + item.refusals + item.audited for item in all_counts)


def _key(counts: CallerCounts) -> tuple[str, str]:
    return counts.source, counts.destination
