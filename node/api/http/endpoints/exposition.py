"""Formats metrics as Prometheus text (exposition format 0.0.4) and as Consul's ``agent/metrics`` JSON. Pure.

Counters and timings appear under Lictor's name and, if Consul has an equivalent metric, also under Consul's name in
its unit and type: a summary in milliseconds where Lictor has a histogram in seconds.
"""

import math
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, chain
from typing import Any, NamedTuple

from node.observability.consul_metrics import INTERVAL_S, Interval, consul_counters, consul_timings
from raftstate.metrics import BOUNDS_S, COUNTERS, RECENT_S, TIMINGS, Metric, Statistics, quantile
from raftstate.model.values.prometheus import Labels, header_lines, label_pairs, number, sample_line

QUANTILES = (0.5, 0.9, 0.99)
_BOUNDS = tuple(map(number, (*BOUNDS_S, math.inf)))


class Sample(NamedTuple):
    """The value of a gauge; its name is dot-separated, as in Consul."""

    name: str
    value: float
    labels: Labels = ()


def prometheus_name(name: str) -> str:
    """Return a metric name in Prometheus syntax."""
    return name.replace(".", "_").replace("-", "_")


def sample_type(name: str) -> str:
    """Return the Prometheus type of a `Sample`."""
    return "counter" if name.endswith("_total") else "gauge"


def prometheus(descriptions: Mapping[str, str], samples: Iterable[Sample], *, is_leader: bool = False) -> str:
    """Return all metrics as Prometheus text. ``descriptions`` has the description of each gauge."""
    lines = [*gauge_lines(descriptions, samples), *_counter_lines(), *_histogram_lines()]
    lines += _summary_lines(is_leader=is_leader)
    return "\n".join(lines) + "\n"


def gauge_lines(descriptions: Mapping[str, str], samples: Iterable[Sample]) -> Iterator[str]:
    """Yield values that are read at each scrape, as Prometheus text."""
    by_name: dict[str, list[Sample]] = defaultdict(list)
    for sample in samples:
        by_name[sample.name].append(sample)
    for name, series in sorted(by_name.items()):
        exposed_name = prometheus_name(name)
        yield from header_lines(exposed_name, descriptions[name], sample_type(name))
        yield from [sample_line(exposed_name, item.labels, item.value) for item in series]


def _counter_lines() -> Iterator[str]:
    for name, metric in sorted(COUNTERS.items()):
        yield from header_lines(name, metric.help, "counter")
        yield from (sample_line(name, labels, item.value) for labels, item in _labelled(metric))
    for name, counter in sorted(consul_counters().items()):
        yield from header_lines(prometheus_name(name), counter.help, "counter")
        yield sample_line(prometheus_name(name), (), counter.value)


def _histogram_lines() -> Iterator[str]:
    for name, metric in sorted(TIMINGS.items()):
        yield from header_lines(name, metric.help, "histogram")
        for labels, item in _labelled(metric):
            start = f"{name}_bucket{{{label_pairs(labels)}," if labels else f"{name}_bucket{{"
            totals = list(accumulate(item.buckets))
            yield from [f'{start}le="{bound}"}} {total}' for bound, total in zip(_BOUNDS, totals, strict=True)]
            yield sample_line(f"{name}_sum", labels, item.sum_s)
            yield sample_line(f"{name}_count", labels, totals[-1])


def _summary_lines(*, is_leader: bool) -> Iterator[str]:
    for name, timing in sorted(consul_timings(is_leader=is_leader).items()):
        recent_s = sorted(chain.from_iterable(series.recent() for series in timing.series))
        name = prometheus_name(name)
        yield from header_lines(name, timing.help, "summary")
        yield from [f'{name}{{quantile="{q}"}} {number(quantile(recent_s, q) * 1000)}' for q in QUANTILES]
        yield sample_line(f"{name}_sum", (), sum(series.sum_s for series in timing.series) * 1000)
        yield sample_line(f"{name}_count", (), timing.events)


def _labelled(metric: Metric[Any]) -> Iterator[tuple[Labels, Any]]:
    for values, series in metric.series():
        yield tuple(zip(metric.label_names, values, strict=True)), series


def as_json(samples: Iterable[Sample], interval: Interval, *, is_leader: bool = False) -> dict[str, Any]:
    """Return all metrics in Consul's JSON format.

    Consul's counters and timings cover the interval. Lictor's counts and sums are totals since the process started.
    """
    counters = [
        _json_row(name, labels, item.value, item.value, [])
        for name, metric in sorted(COUNTERS.items())
        for labels, item in _labelled(metric)
    ]
    counters += [_interval_counter(name, interval) for name in sorted(consul_counters())]
    timings = [
        _json_row(name, labels, item.count, item.sum_s, item.recent())
        for name, metric in sorted(TIMINGS.items())
        for labels, item in _labelled(metric)
    ]
    timings += [_interval_timing(name, interval) for name in sorted(consul_timings(is_leader=is_leader))]
    gauges = [{"Name": sample.name, "Value": sample.value, "Labels": dict(sample.labels)} for sample in samples]
    # Collectors store the rows under this time, so an interval that they read twice is stored once.
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S +0000 UTC", time.gmtime(interval.started_at))
    return {"Timestamp": timestamp, "Gauges": gauges, "Points": [], "Counters": counters, "Samples": timings}


def _interval_counter(name: str, interval: Interval) -> dict[str, Any]:
    """Return a counter's row. Consul treats each event as a value of 1."""
    count = interval.counts.get(name, 0.0)
    row = _interval_row(name, count, count)
    if count:
        row.update(Min=1.0, Max=1.0, Mean=1.0)
    return row


def _interval_timing(name: str, interval: Interval) -> dict[str, Any]:
    """Return a timing's row, in milliseconds. Its distribution is that of the events that were timed."""
    durations = interval.durations.get(name, Statistics())
    row = _interval_row(name, interval.counts.get(name, 0.0), durations.sum * 1000)
    if durations.count:
        row["Min"] = durations.min * 1000
        row["Max"] = durations.max * 1000
        row["Mean"] = durations.sum * 1000 / durations.count
        row["Stddev"] = durations.deviation() * 1000
    return row


def _interval_row(name: str, count: float, total: float) -> dict[str, Any]:
    """Return a row without a distribution. As in Consul, its rate is the sum per second."""
    return _json_row(name, (), count, total, []) | {"Rate": total / INTERVAL_S}


def _json_row(name: str, labels: Labels, count: float, total: float, recent: list[float]) -> dict[str, Any]:
    """Return a row. Its rate and distribution are computed from the recent values."""
    row = {
        "Name": name,
        "Count": int(count),
        "Rate": len(recent) / RECENT_S,
        "Sum": total,
        "Min": 0.0,
        "Max": 0.0,
        "Mean": 0.0,
        "Stddev": 0.0,
        "Labels": dict(labels),
    }
    if recent:
        mean = sum(recent) / len(recent)
        deviation = math.dist(recent, [mean] * len(recent)) / math.sqrt(len(recent))
        row.update(Min=min(recent), Max=max(recent), Mean=mean, Stddev=deviation)
    return row
