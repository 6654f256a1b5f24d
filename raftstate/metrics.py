"""Metrics of this process: counters and timings that any module can declare and update.

A module declares its metrics once, at import, and updates them as events happen:

    _QUERIES = counter("lictor_dns_queries_total", "DNS queries that were answered, by type.", "type")
    _QUERIES.labels("SRV").add()

Names and units follow Prometheus conventions: counters end in ``_total``, timings in ``_seconds``. The optional
``consul`` argument gives the name of the equivalent Consul metric, under which it is exported too.
``GET /v1/agent/metrics`` returns all metrics.
"""

import math
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from operator import itemgetter

BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of a timing's buckets."""
RECENT_S = 60.0
"""The window for quantiles. Consul's is 10 s, which is shorter than most scrape intervals."""
RECENT_MAX = 512
SERIES_MAX = 1000
"""The maximum number of series per metric. Further label values count as ``other``, which bounds memory."""


class Counter:
    """A value that only increases."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value = 0.0

    def add(self, amount: float = 1.0) -> None:
        """Increase the counter."""
        self.value += amount


class Statistics:
    """The count, sum and spread of some durations, in seconds."""

    __slots__ = ("count", "max", "min", "sum", "sum_of_squares")

    def __init__(self) -> None:
        self.count = 0
        self.sum = 0.0
        self.sum_of_squares = 0.0
        self.min = math.inf
        self.max = 0.0

    def add(self, seconds: float) -> None:
        """Include a duration."""
        self.count += 1
        self.sum += seconds
        self.sum_of_squares += seconds * seconds
        if seconds < self.min:
            self.min = seconds
        if seconds > self.max:
            self.max = seconds

    @classmethod
    def combined(cls, parts: Iterable[Statistics]) -> Statistics:
        """Return the statistics of all durations in these parts."""
        total = cls()
        for part in parts:
            total.count += part.count
            total.sum += part.sum
            total.sum_of_squares += part.sum_of_squares
            total.min = min(total.min, part.min)
            total.max = max(total.max, part.max)
        return total

    def deviation(self) -> float:
        """Return the sample standard deviation, or 0 for fewer than two durations."""
        if self.count < 2:
            return 0.0
        variance = (self.sum_of_squares - self.sum**2 / self.count) / (self.count - 1)
        return math.sqrt(max(variance, 0.0))  # rounding can make it negative


class Timing:
    """A histogram of durations, with their count, their sum and the most recent observations."""

    __slots__ = ("_recent", "buckets", "count", "interval", "sum_s")

    def __init__(self) -> None:
        self.count = 0
        self.sum_s = 0.0
        self.buckets = [0] * (len(BOUNDS_S) + 1)
        """Observations up to each of `BOUNDS_S`, and above the last; not cumulative."""
        self.interval = Statistics()
        """The observations in the current interval of Consul's JSON format."""
        self._recent: deque[tuple[float, float]] = deque(maxlen=RECENT_MAX)

    def observe(self, seconds: float) -> None:
        """Record a duration."""
        self.count += 1
        self.sum_s += seconds
        self.buckets[bisect_left(BOUNDS_S, seconds)] += 1
        self.interval.add(seconds)
        self._recent.append((time.monotonic(), seconds))

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Record the duration of the block, even if it raises."""
        started_at = time.monotonic()
        try:
            yield
        finally:
            self.observe(time.monotonic() - started_at)

    def recent(self) -> list[float]:
        """Return up to `RECENT_MAX` durations from the last `RECENT_S` seconds, the oldest first."""
        recent = list(self._recent)  # a copy, because other threads may add to it
        start = bisect_left(recent, (time.monotonic() - RECENT_S,))
        return [seconds for _, seconds in recent[start:]]


def quantile(ascending: list[float], fraction: float) -> float:
    """Return a quantile of sorted values, or NaN if there are none."""
    return ascending[min(int(fraction * len(ascending)), len(ascending) - 1)] if ascending else math.nan


class Metric[Series: Counter | Timing]:
    """A metric with its series, one for each combination of label values."""

    def __init__(
        self, kind: type[Series], name: str, help: str, labels: tuple[str, ...], consul: str | Mapping[str, str]
    ) -> None:
        self.name, self.help, self.label_names = name, help, labels
        self.consul = consul
        """Its name in Consul's agent, such as ``consul.raft.commitTime``, or a map from label value to name."""
        self.count_events: Callable[..., float] | None = None
        """See `timing`."""
        self._kind: type[Series] = kind
        self._series: dict[tuple[str, ...], Series] = {}

    def labels(self, *values: str) -> Series:
        """Return the series for these label values, creating it on first use."""
        series = self._series.get(values)
        if series is None:
            if len(values) != len(self.label_names):
                raise ValueError(f"{self.name} has the labels {self.label_names}, not {values}")
            if len(self._series) >= SERIES_MAX:
                values = ("other",) * len(values)
            series = self._series.setdefault(values, self._kind())
        return series

    def series(self) -> list[tuple[tuple[str, ...], Series]]:
        """Return every series with its label values."""
        return sorted(self._series.items(), key=itemgetter(0))


COUNTERS: dict[str, Metric[Counter]] = {}
TIMINGS: dict[str, Metric[Timing]] = {}
"""All metrics declared in this process, by name."""


def counter(name: str, help: str, *labels: str, consul: str | Mapping[str, str] = "") -> Metric[Counter]:
    """Declare a counter. A counter without labels is exported from the start, at zero."""
    return _register(COUNTERS, Metric(Counter, name, help, labels, consul))


def timing(
    name: str,
    help: str,
    *labels: str,
    consul: str | Mapping[str, str] = "",
    count_events: Callable[..., float] | None = None,
) -> Metric[Timing]:
    """Declare a timing. The Consul equivalent is reported in milliseconds.

    If only some events are timed, ``count_events`` takes the label values and returns the number of all. That is the
    Consul equivalent's count.
    """
    metric = Metric(Timing, name, help, labels, consul)
    metric.count_events = count_events
    return _register(TIMINGS, metric)


def _register[Series: Counter | Timing](metrics: dict[str, Metric[Series]], metric: Metric[Series]) -> Metric[Series]:
    if metric.name in COUNTERS or metric.name in TIMINGS:
        raise ValueError(f"the metric {metric.name} is declared twice")
    metrics[metric.name] = metric
    if not metric.label_names:
        metric.labels()
    elif len(metric.label_names) == 1 and not isinstance(metric.consul, str):
        for value in metric.consul:  # so that dashboards show zero rather than "no data"
            metric.labels(value)
    return metric
