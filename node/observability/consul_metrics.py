"""This process's counters and timings under Consul's names: since the start, and in the last complete interval.

Prometheus reads the totals. Consul's JSON has intervals of ten seconds, which collectors store as they are.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from proxy.net.jobs import rounds
from raftstate import metrics
from raftstate.metrics import Metric, Statistics, Timing

INTERVAL_S = 10.0
LAST_CONTACT = "consul.raft.leader.lastContact"
"""A summary of `FOLLOWER_CONTACT` on the leader, and a gauge on other servers."""
FOLLOWER_CONTACT = Timing()
"""The leader's samples of the time since each voting follower last responded."""


class ConsulCounter(NamedTuple):
    """A counter, summed over Lictor's series."""

    help: str
    value: float


class ConsulTiming(NamedTuple):
    """A timing, and Lictor's series that it consists of."""

    help: str
    series: list[Timing]
    events: float
    """How many events there were, including those that were not timed."""


def consul_counters() -> dict[str, ConsulCounter]:
    """Return the counters by Consul's name."""
    return {
        name: ConsulCounter(metric.help, sum(item.value for item in series.values()))
        for name, (metric, series) in _by_consul_name(metrics.COUNTERS).items()
    }


def consul_timings(*, is_leader: bool) -> dict[str, ConsulTiming]:
    """Return the timings by Consul's name."""
    timings = {}
    for name, (metric, series) in _by_consul_name(metrics.TIMINGS).items():
        count_events = metric.count_events
        events = sum(count_events(*values) if count_events else item.count for values, item in series.items())
        timings[name] = ConsulTiming(metric.help, list(series.values()), events)
    if is_leader:
        help = "Milliseconds since each voting follower last responded to this leader."
        timings[LAST_CONTACT] = ConsulTiming(help, [FOLLOWER_CONTACT], FOLLOWER_CONTACT.count)
    return timings


def _by_consul_name(declared: Mapping[str, Metric[Any]]) -> dict[str, tuple[Metric[Any], dict[tuple[str, ...], Any]]]:
    """Return each metric and its series by Consul's name, omitting those that have none."""
    by_name: dict[str, tuple[Metric[Any], dict[tuple[str, ...], Any]]] = {}
    for metric in declared.values():
        for values, series in metric.series():
            name = metric.consul if isinstance(metric.consul, str) else metric.consul.get(values[0], "")
            if name:
                by_name.setdefault(name, (metric, {}))[1][values] = series
    return by_name


class Interval(NamedTuple):
    """What has happened in one interval, by Consul's name."""

    started_at: float
    """In seconds since the epoch."""
    counts: Mapping[str, float]
    """The increase of each counter, and of each timing's events."""
    durations: Mapping[str, Statistics]


class Intervals:
    """Divides the metrics into intervals. Counters are only read here, so counting costs no more."""

    def __init__(self) -> None:
        self._started_at = time.time()
        self._counts_at_start: Mapping[str, float] = {}
        self._complete: Interval | None = None
        """None during the first interval."""

    async def run(self) -> None:
        """End an interval every `INTERVAL_S`. Runs forever."""
        for _ in rounds():
            await asyncio.sleep(INTERVAL_S)
            self.end_interval()

    def end_interval(self) -> None:
        """End the current interval, and start the next."""
        counts = _counts()
        self._complete = self._current(counts)
        self._started_at = time.time()
        self._counts_at_start = counts
        for timing in consul_timings(is_leader=True).values():
            for series in timing.series:
                series.interval = Statistics()

    def last(self) -> Interval:
        """Return the last complete interval. Until there is one, return the current one, as Consul does."""
        return self._complete or self._current(_counts())

    def _current(self, counts: Mapping[str, float]) -> Interval:
        increases = {name: count - self._counts_at_start.get(name, 0) for name, count in counts.items()}
        durations = {
            name: Statistics.combined(series.interval for series in timing.series)
            for name, timing in consul_timings(is_leader=True).items()
        }
        return Interval(self._started_at, increases, durations)


def _counts() -> dict[str, float]:
    counters = {name: counter.value for name, counter in consul_counters().items()}
    return counters | {name: timing.events for name, timing in consul_timings(is_leader=True).items()}


INTERVALS = Intervals()
"""The intervals of this process's metrics."""
