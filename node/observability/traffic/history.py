"""The last hour of each service's traffic, built from consecutive agent reports. Pure: the time is passed in.

Each server records the agents that report to it, in memory. A service's history is the sum over all servers. The
history of an ingress gateway counts the requests at its listeners.
"""

from array import array
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from node.backend.protocol.reports import AgentTraffic
from node.observability.traffic.ledger import REPORT_GAP_S_MAX
from node.observability.traffic.merge import time_text
from raftstate.model.values.latency import LATENCY_BOUNDS_S, NO_LATENCY, Histogram, quantile_ms, summed_latency
from raftstate.model.wire import Wire, from_msgpack, to_msgpack

STEP_S = 30
STEPS = 120
SERVICES_MAX = 5000
"""The maximum number of services with traffic in the last hour that one server records. Each uses 9 to 30 KB."""
DELAY_S_MAX = 35.0
"""The longest delay until a call is reported to the server."""
PARTIAL_STEP_S_MIN = 3.0
"""The minimum duration of an unfinished step before it is shown."""
_CALL_WEIGHT = 100
"""What one call adds to a fine histogram, whose integers must also hold a part of a call."""
_COUNTERS = 3
_WIDTH = _COUNTERS + len(LATENCY_BOUNDS_S) + 1
"""A step holds calls, errors and rejections, followed by the latency histogram."""


class HistoryPart(Wire, frozen=True):
    """One server's record of a service, as servers exchange it."""

    since: float
    """When the server started recording, as Unix time."""
    through: float = 0.0
    """The time of the latest recorded call."""
    steps: dict[int, list[float]] = {}
    """The counts, by Unix time divided by `STEP_S`. Steps without calls are omitted."""
    fine_latency: dict[int, Histogram] = {}
    """By step, like ``steps``."""
    waits: dict[int, tuple[float, ...]] = {}
    """By step: the number of waits, and their seconds. Percentiles of TCP calls would take too much memory."""


class HistoryPoint(Wire, frozen=True):
    """The averages of one step, which begins at ``time``. Latencies are 0 if none were measured."""

    time: str
    calls_per_second: float
    errors_per_second: float
    refusals_per_second: float
    p50_ms: float
    p99_ms: float
    tcp_mean_ms: float = 0.0
    """If there were no HTTP requests: the average time from a client's last byte to the first byte back."""


class ServiceHistory(Wire, frozen=True):
    """``/v1/mesh/history``: the calls to a service in the last hour, oldest first."""

    step_seconds: int = STEP_S
    points: tuple[HistoryPoint, ...] = ()
    complete_since: str = ""
    """When the most recently started server began recording. Earlier points may be too low."""
    unreachable_servers: int = 0
    """The servers whose records are missing. If there are any, all points may be too low."""


class _Totals(NamedTuple):
    """The cumulative counts of one caller or route, with its recent latencies."""

    service: str
    counts: tuple[int, int, int]
    latency: tuple[int, ...]
    fine_latency: Histogram
    changed_at: float
    rates: tuple[float, float, float] | None = None
    """The current rates, if the counts may include calls from long before the row was first reported."""

    def increase(self, before: _Totals | None) -> Sequence[float]:
        """Return the counts since the previous report, in which the row was ``before``."""
        if before is not None:
            return [max(0, new - old) for new, old in zip(self.counts, before.counts, strict=True)]
        if self.rates is None:
            return self.counts
        return [min(count, rate * REPORT_GAP_S_MAX) for count, rate in zip(self.counts, self.rates, strict=True)]


class _Series(msgspec.Struct):
    """A ring buffer of `STEPS` steps."""

    newest: int
    through: float = 0.0
    values: array[float] = msgspec.field(default_factory=lambda: array("f", [0.0]) * (STEPS * _WIDTH))
    fine_latency: list[bytes] = msgspec.field(default_factory=lambda: [b""] * STEPS)
    """Each step's `Histogram`, encoded to save memory."""

    def add(self, step: int, counts: Sequence[float], fine: Histogram, share: float) -> None:
        for skipped in range(max(self.newest, step - STEPS) + 1, step + 1):
            start = skipped % STEPS * _WIDTH
            self.values[start : start + _WIDTH] = array("f", [0.0]) * _WIDTH
            self.fine_latency[skipped % STEPS] = b""
        self.newest = max(self.newest, step)
        if step > self.newest - STEPS:
            for position, count in enumerate(counts, step % STEPS * _WIDTH):
                if count:
                    self.values[position] += count * share
            if fine.total:
                added = fine.scaled(counts[0] * share * _CALL_WEIGHT / fine.total)
                self.fine_latency[step % STEPS] = to_msgpack(self.latency_at(step).plus(added))

    def latency_at(self, step: int) -> Histogram:
        encoded = self.fine_latency[step % STEPS]
        return from_msgpack(encoded, Histogram) if encoded else NO_LATENCY

    def steps(self) -> Iterator[tuple[int, list[float]]]:
        for step in range(self.newest - STEPS + 1, self.newest + 1):
            start = step % STEPS * _WIDTH
            if any(counts := self.values[start : start + _WIDTH].tolist()):
                yield step, counts


class History:
    """One server's record. All times are Unix times."""

    def __init__(self, since: float) -> None:
        self._since = since
        self._series: dict[str, _Series] = {}
        self._swept_step = 0

    def record(self, previous: AgentTraffic, report: AgentTraffic, now: float) -> None:
        """Record the calls between two reports of an agent, unless another server may have recorded some of them."""
        self._sweep(int(now // STEP_S))
        expected = previous.sequence + 1 if previous.since == report.since else 1
        if report.sequence not in (0, expected):
            return
        known = dict(_totals(previous)) if previous.since == report.since else {}  # else the agent has restarted
        for key, totals in _totals(report):
            before = known.get(key)
            if any(increase := totals.increase(before)):
                # Use the proxy's own times: its reports and the agent's have different periods.
                end = min(max(totals.changed_at, now - DELAY_S_MAX), now)
                span_s = min(max(totals.changed_at - (before.changed_at if before else 0.0), 1.0), REPORT_GAP_S_MAX)
                counts = [*increase, *_scaled(totals.latency, increase[0])]
                self._add(totals.service, counts, totals.fine_latency, end - span_s, end)

    def _add(self, service: str, counts: Sequence[float], fine: Histogram, start: float, end: float) -> None:
        first = int(start // STEP_S)
        last = int(end // STEP_S)
        if (series := self._series.get(service)) is None:
            if len(self._series) >= SERVICES_MAX:
                return
            series = _Series(last)
            self._series[service] = series
        series.through = max(series.through, end)
        for step in range(first, last + 1):
            overlap_s = min(end, (step + 1) * STEP_S) - max(start, step * STEP_S)
            series.add(step, counts, fine, overlap_s / (end - start))

    def _sweep(self, step: int) -> None:
        """Drop the services that have been idle for an hour."""
        if step != self._swept_step:
            self._swept_step = step
            self._series = {name: series for name, series in self._series.items() if series.newest > step - STEPS}

    def part(self, service: str) -> HistoryPart:
        """Return this server's record of a service."""
        series = self._series.get(service)
        if series is None:
            return HistoryPart(self._since)
        steps = dict(series.steps())
        return HistoryPart(self._since, series.through, steps, {step: series.latency_at(step) for step in steps})


def _totals(report: AgentTraffic) -> Iterator[tuple[tuple[str, ...], _Totals]]:
    for pair in report.pairs:
        calls, errors, refusals = pair.backlog or (0, 0, 0)
        counts = pair.calls - calls, pair.errors - errors, pair.refusals - refusals
        rates = None if pair.backlog else (pair.calls_per_s, pair.errors_per_s, pair.refusals_per_s)
        changed_at = max(pair.last_call, pair.last_refusal)
        totals = _Totals(pair.destination, counts, pair.latency, pair.fine_latency, changed_at, rates)
        yield (pair.source, pair.destination), totals
    for proxy in report.sidecars:
        for row in proxy.routes:
            rates = row.calls_per_s, row.errors_per_s, 0.0  # the rows of an unresponsive proxy are left out
            totals = _Totals(
                proxy.service, (row.calls, row.errors, 0), row.latency, row.fine_latency, row.last_call, rates
            )
            yield (proxy.instance, row.listener, row.route), totals


def _scaled(histogram: Sequence[int], calls: float) -> list[float]:
    """Return a histogram of recent calls, scaled to a number of calls."""
    total = sum(histogram)
    return [count * calls / total for count in histogram] if total and len(histogram) == _WIDTH - _COUNTERS else []


def _mean_wait_ms(parts: Sequence[HistoryPart], step: int) -> float:
    rows = [part.waits[step] for part in parts if step in part.waits]
    return round(1000 * sum(row[1] for row in rows) / sum(row[0] for row in rows), 3) if rows else 0.0


def service_history(parts: Sequence[HistoryPart], now: float, unreachable_servers: int = 0) -> ServiceHistory:
    """Sum the servers' records.

    The most recent seconds are omitted, because their reports may still be in transit.
    """
    end = max(now - DELAY_S_MAX, *(part.through for part in parts))
    oldest = min(min([int(part.since // STEP_S), *part.steps]) for part in parts)
    points = []
    for step in range(max(oldest, int(now // STEP_S) - STEPS + 1), int(end // STEP_S) + 1):
        duration_s = min(STEP_S, end - step * STEP_S)
        if duration_s >= PARTIAL_STEP_S_MIN:
            rows = [row for part in parts if len(row := part.steps.get(step, ())) == _WIDTH]
            counts = [sum(column) for column in zip([0.0] * _WIDTH, *rows, strict=True)]
            calls, errors, refusals = (round(count / duration_s, 3) for count in counts[:_COUNTERS])
            fine = summed_latency(part.fine_latency.get(step, NO_LATENCY) for part in parts)
            p50, p99 = (quantile_ms(counts[_COUNTERS:], share, fine) for share in (0.5, 0.99))
            tcp_ms = 0.0 if p99 else _mean_wait_ms(parts, step)
            points.append(HistoryPoint(time_text(step * STEP_S), calls, errors, refusals, p50, p99, tcp_ms))
    return ServiceHistory(STEP_S, tuple(points), time_text(max(part.since for part in parts)), unreachable_servers)
