"""The times of a service's calls, now and usually, in the form that the search for slowness compares. Pure."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from node.observability.traffic.history import STEP_S
from node.observability.traffic.waits import ProxyWaits, ServiceWaits, Steps
from raftstate.model.proxy.waits import Waits
from raftstate.model.values.latency import Histogram

USUAL_CALLS_MIN = 10
"""A step with fewer calls says nothing about the usual time."""


class Sample(NamedTuple):
    """Some calls of about the same length."""

    seconds: float
    calls: int
    elapsed_s: float
    """The length of the window in which they were counted."""
    is_open: bool = False


@dataclass(frozen=True)
class Calls:
    """Recent calls. An open call counts with its age, because no call ends while a table is locked."""

    samples: tuple[Sample, ...] = ()

    @cached_property
    def count(self) -> int:
        """Their number."""
        return sum(item.calls for item in self.samples)

    @cached_property
    def per_s(self) -> float:
        """Their rate."""
        return sum(item.calls / item.elapsed_s for item in self.samples)

    @cached_property
    def mean_s(self) -> float:
        """Their average time; 0 if there are none."""
        total = sum(item.seconds * item.calls / item.elapsed_s for item in self.samples)
        return total / self.per_s if self.samples else 0.0

    @property
    def busy(self) -> float:
        """How many are in flight on average. Only the part of a call that fits into the window counts."""
        return sum(min(item.seconds / item.elapsed_s, 1.0) * item.calls for item in self.samples)

    @property
    def longest_s(self) -> float:
        """The time of the slowest call; 0 if there are none."""
        return max((item.seconds for item in self.samples), default=0.0)

    @property
    def waiting(self) -> Calls:
        """Those that are still open."""
        return Calls(tuple(item for item in self.samples if item.is_open))

    @property
    def ended(self) -> Calls:
        """Those that have ended."""
        return Calls(tuple(item for item in self.samples if not item.is_open))

    def within(self, limit_s: float) -> Calls:
        """Return those that take at most this long."""
        return Calls(tuple(item for item in self.samples if item.seconds <= limit_s))

    def beyond(self, limit_s: float) -> Calls:
        """Return those that take longer."""
        return Calls(tuple(item for item in self.samples if item.seconds > limit_s))

    def without_slowest(self, count: int) -> Calls:
        """Return all but the slowest few."""
        kept = []
        for item in sorted(self.samples, reverse=True):
            if item.calls > count:
                kept.append(item._replace(calls=item.calls - count))
            count = max(0, count - item.calls)
        return Calls(tuple(kept))


@dataclass(frozen=True)
class Pair:
    """The recent calls of one or more pairs of services, at one end."""

    calls: Calls
    latest: Calls
    """Those of the last few seconds."""
    aside: Calls
    """Long requests that may be long polls or streams."""
    is_tcp: bool
    queued_s: float
    retried_s: float
    injected_s: float
    """These three are averages per call."""

    def within(self, limit_s: float) -> Pair:
        """Return the pair without the calls that take longer."""
        return replace(self, calls=self.calls.within(limit_s), latest=self.latest.within(limit_s))

    def without_open_calls(self) -> Pair:
        """Return the pair with only the calls that have ended."""
        return replace(self, calls=self.calls.ended, latest=self.latest.ended)


def _samples(ended: Histogram, still_open: Histogram, elapsed_s: float) -> Iterator[Sample]:
    yield from (Sample(*bucket, elapsed_s) for bucket in ended.latencies())
    yield from (Sample(*bucket, elapsed_s, is_open=True) for bucket in still_open.latencies())


def _pair(rows: list[tuple[Waits, float]]) -> Pair:
    calls = Calls(tuple(item for row, elapsed_s in rows for item in _samples(row.ended, row.open, elapsed_s)))
    latest = Calls(tuple(item for row, elapsed_s in rows for item in _samples(row.latest, row.open, elapsed_s)))
    aside = Calls(tuple(item for row, elapsed_s in rows for item in _samples(row.aside, row.open_aside, elapsed_s)))
    ended = max(1, calls.ended.count)
    return Pair(
        calls,
        latest,
        aside,
        is_tcp=any(row.is_tcp for row, _ in rows),
        queued_s=sum(row.queued_s for row, _ in rows) / ended,
        retried_s=sum(row.retried_s for row, _ in rows) / ended,
        injected_s=sum(row.injected_s for row, _ in rows) / ended,
    )


def _rows(proxies: Iterable[ProxyWaits], *, is_inbound: bool) -> Iterator[tuple[Waits, float]]:
    for window in (proxy.window for proxy in proxies):
        if window is not None and window.elapsed_s > 0:
            yield from ((row, window.elapsed_s) for row in window.rows if row.is_inbound == is_inbound)


@dataclass(frozen=True)
class ServiceTimes:
    """What the proxies of one service have measured, as far as the token may see it."""

    name: str
    waits: ServiceWaits
    gap: str = ""
    """Why nothing can be seen; empty if the servers have responded."""
    hidden: frozenset[str] = frozenset()
    """The services that it calls, and that the token may not read."""

    @property
    def is_reported(self) -> bool:
        """Whether it has proxies, and all of them report their waits."""
        return bool(self.waits.proxies) and all(proxy.window is not None for proxy in self.waits.proxies)

    @cached_property
    def sent(self) -> dict[str, Pair]:
        """Its outbound calls by destination."""
        rows: dict[str, list[tuple[Waits, float]]] = {}
        for row, elapsed_s in _rows(self.waits.proxies, is_inbound=False):
            if row.destination not in self.hidden:
                rows.setdefault(row.destination, []).append((row, elapsed_s))
        return {name: _pair(rows[name]) for name in sorted(rows)}

    def received(self, caller: str | None = None, at: ProxyWaits | None = None) -> Pair:
        """Return the inbound calls from one caller or from all, at one proxy or at all."""
        rows = _rows(self.waits.proxies if at is None else [at], is_inbound=True)
        return _pair([item for item in rows if caller in (None, item[0].source)])


class Usual(NamedTuple):
    """The averages of one step of the history."""

    per_s: float = 0.0
    mean_s: float = 0.0
    added_s: float = 0.0
    """The part of ``mean_s`` that the mesh has added, in failed attempts or injected delays."""


def usual_step(steps: Steps) -> int | None:
    """Return the step whose mean is at the lower quartile; None if no step has enough calls."""
    means = sorted((values[1] / values[0], step) for step, values in steps.items() if values[0] >= USUAL_CALLS_MIN)
    return means[(len(means) - 1) // 4][1] if means else None


def usual_of(steps: Steps, step: int | None = None) -> Usual | None:
    """Return the averages of a step, by default of the `usual_step`; None if it has no calls."""
    step = usual_step(steps) if step is None else step
    if step is None or step not in steps:
        return None
    calls, seconds, added_s = steps[step]
    return Usual(calls / STEP_S, seconds / calls, added_s / calls) if math.isfinite(seconds) else None
