"""One server's reports of what proxies have applied, and their comparison with its state.

A reported index must not exceed the view's current one, or it is from before a restore. Digests of the rows would
need no such rule. But an old report would match again after an allow was added and deleted, while the proxy still
had the allow.
"""

import asyncio
from collections.abc import Callable
from functools import cache

import msgspec

from node.backend.fairness.scheduler import pause
from node.backend.protocol.enforcement_rpcs import (
    SUBJECTS,
    AppliedProxy,
    CompareApplied,
    EnvoyDoubt,
    GetEnforcement,
    NodeStatus,
    ProxyStatus,
    Reason,
    ReportApplied,
    Subject,
)
from node.backend.protocol.reports import read
from node.backend.state_reads.views import canonical, split_canonical
from node.errors import BadRequest
from node.server.backend.backend import ServerBackend
from node.server.enforcement.change_times import ChangeTimes
from node.server.enforcement.scope import Scope, denies_by_default
from node.tasks import wait_for_event
from raftstate.state.store import Store

HOLD_S = 1.0
"""How long the response to a report is held, which limits the rate of an agent's reports."""
AWAITED_S = 1.0
"""How long after a comparison with a proxy that is behind no response is held."""
CATCH_UP_S = 1.0
AGENTS_MAX = 20_000
_LINKED_TRUST = canonical("connect.linked_trust", {})
_LINKED_ROWS = canonical("connect.linked_rows", {})


class _Report(msgspec.Struct, frozen=True):
    process: str
    since: float
    """The loop time of that process's first report."""
    number: int
    proxies: tuple[AppliedProxy, ...]
    blank_since: dict[str, float]
    """By ID: the loop time since which a running proxy has confirmed nothing."""


class AppliedReports:
    """The last report of each agent that has reported to this server."""

    def __init__(self, node: str, backend: ServerBackend, store: Callable[[], Store], times: ChangeTimes) -> None:
        self._node = node
        self._backend = backend
        self._store = store
        self._times = times
        self._loop = asyncio.get_running_loop()
        self._reports: dict[str, _Report] = {}
        self._release = asyncio.Event()
        self._awaited_until = 0.0

    async def record(self, rpc: ReportApplied) -> None:
        """Record an agent's report. Raises BadRequest."""
        node = rpc.node or self._node
        proxies = read(rpc.proxies, tuple[AppliedProxy, ...])
        last = self._reports.get(node)
        if last is None:
            self._make_room()
        now = self._loop.time()
        blank_since = {row.id: now for row in proxies if row.is_running and row.views is None}
        if last is None or last.process != rpc.process:
            self._reports[node] = _Report(rpc.process, now, rpc.number, proxies, blank_since)
        elif rpc.number > last.number:
            blank_since = {id: last.blank_since.get(id, now) for id in blank_since}
            self._reports[node] = _Report(rpc.process, last.since, rpc.number, proxies, blank_since)
        if self._loop.time() >= self._awaited_until:
            await wait_for_event(self._release, HOLD_S)

    def _make_room(self) -> None:
        """Forget the nodes that have left, once there are many of them."""
        nodes = self._store().nodes.rows
        if len(self._reports) > 2 * len(nodes):
            recent = self._loop.time() - 60  # a new node may report before it is registered
            self._reports = {
                node: item for node, item in self._reports.items() if node in nodes or item.since > recent
            }
        if len(self._reports) >= AGENTS_MAX:
            raise BadRequest(f"this server already holds the reports of {AGENTS_MAX} agents")

    async def compare(self, rpc: CompareApplied) -> list[NodeStatus]:
        """Return the state of the affected proxies. Raises TimedOut if this server lags."""
        question = rpc.question
        if question.wait_s:
            self._awaited_until = self._loop.time() + AWAITED_S
            self._release.set()
            self._release.clear()
        await self._backend.catch_up(question.index, CATCH_UP_S)
        comparison = _Comparison(question, self._store(), self._current_index, self._times.age_s)
        statuses = []
        for node in list(self._reports) if rpc.nodes is None else rpc.nodes:
            if (report := self._reports.get(node)) is not None:
                now = self._loop.time()
                proxies = comparison.of(report, now)
                statuses.append(NodeStatus(node, now - report.since, proxies, report.process, report.number))
                await pause()
        return statuses

    def _current_index(self, key: str) -> int:
        hub = self._backend.reads.hub
        if key == _LINKED_TRUST:  # client agents are served this other view, whose index is the same
            hub.current_index(_LINKED_ROWS)
        return hub.current_index(key)


class _Comparison:
    """Compares rows with the state, for one question."""

    def __init__(
        self,
        question: GetEnforcement,
        store: Store,
        current_index: Callable[[str], int],
        age_s: Callable[[int], float],
    ) -> None:
        self._question = question
        self._scope = Scope(question)
        self._needs_denial = Subject.DEFAULT_POLICY in question.subjects and denies_by_default(store)
        self._floors = frozenset(store.floors.rows.values())
        self._current_index = cache(current_index)
        self._age_s = age_s

    def of(self, report: _Report, now: float) -> tuple[ProxyStatus, ...]:
        """Return the state of those rows that are affected."""
        statuses = []
        for row in report.proxies:
            if subjects := self._scope.subjects_of(row.gateway, (row.service, *row.destinations)):
                reason, lag_s = self._judge(row, subjects)
                has_report = row.views is not None
                if not has_report:
                    lag_s = now - report.blank_since.get(row.id, now)
                statuses.append(
                    ProxyStatus(row.id, row.service, row.is_running, reason, lag_s, has_report, row.detail)
                )
        return tuple(statuses)

    def _judge(self, row: AppliedProxy, subjects: frozenset[Subject]) -> tuple[Reason | None, float]:
        if row.views is None:
            return row.problem or Reason.UNCONFIRMED, 0.0
        if missed := self._missed_indexes(row.views, subjects):
            # The pruning of tombstones moves a view to an old index, which was never a change for its proxy.
            ages_s = (self._age_s(index) for index in missed if index not in self._floors)
            return row.problem or Reason.UNCONFIRMED, max(ages_s, default=0.0)
        if self._needs_denial and row.default_allow and Subject.DEFAULT_POLICY in subjects:
            return Reason.ALLOWS_BY_DEFAULT, 0.0
        if row.is_running and self._question.leaf_root not in ("", row.leaf_root):
            return row.problem or Reason.OLD_LEAF, 0.0
        if row.detail == EnvoyDoubt.UPSTREAM_CALLS and subjects <= {Subject.INTENTIONS, Subject.DEFAULT_POLICY}:
            return None, 0.0
        return row.doubt, 0.0

    def _missed_indexes(self, views: dict[str, int], subjects: frozenset[Subject]) -> list[int]:
        """Return the current indexes of the views that are behind. A higher index is from before a restore."""
        missed = []
        for key, applied in views.items():
            if SUBJECTS.get(split_canonical(key)[0], Subject.INTENTIONS) in subjects:
                current = self._current_index(key)
                if not min(current, self._question.index) <= applied <= current:
                    missed.append(current)
        return missed
