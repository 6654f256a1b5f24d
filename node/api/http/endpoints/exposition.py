"""Formats metrics as Prometheus text (exposition format 0.0.4) and as Consul's ``agent/metrics`` JSON. Pure.

Counters and timings appear under Lictor's name and, if Consul has an equivalent metric, also under Consul's name in
its unit and type: a summary in milliseconds where Lictor has a histogram in seconds.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from raftstate.metrics import BOUNDS_S, COUNTERS, RECENT_S, TIMINGS, Metric, Timing, quantile

QUANTILES = (0.5, 0.9, 0.99)
Labels = tuple[tuple[str, str], ...]


class Sample(NamedTuple):
    """The value of a gauge; its name is dot-separated, as in Consul."""

    name: str
    value: float
    labels: Labels = ()


def prometheus_name(name: str) -> str:
    """Return a metric name in Prometheus syntax."""
    return name.replace(".", "_")


def sample_type(name: str) -> str:
    """Return the Prometheus type of a `Sample`."""
    return "counter" if name.endswith("_total") else "gauge"


def prometheus(descriptions: Mapping[str, str], samples: Iterable[Sample]) -> str:
    """Return all metrics as Prometheus text. ``descriptions`` has the description of each gauge."""
    lines = [*gauge_lines(descriptions, samples), *_counter_lines(), *_timing_lines()]
    return "\n".join(lines) + "\n"


def gauge_lines(descriptions: Mapping[str, str], samples: Iterable[Sample]) -> Iterator[str]:
    """Yield values that are read at each scrape, as Prometheus text."""
    by_name: dict[str, list[Sample]] = defaultdict(list)
    for sample in samples:
        by_name[sample.name].append(sample)
    for name, series in sorted(by_name.items()):
        yield from _header_lines(name, descriptions[name], sample_type(name))
        yield from (f"{prometheus_name(name)}{_labels(item.labels)} {_number(item.value)}" for item in series)


def _counter_lines() -> Iterator[str]:
    for name, metric in sorted(COUNTERS.items()):
        yield from _header_lines(name, metric.help, "counter")
        yield from (f"{name}{_labels(labels)} {_number(item.value)}" for labels, item in _labelled(metric))
    for name, (help, series) in sorted(_by_consul_name(COUNTERS).items()):
        yield from _header_lines(name, help, "counter")
        yield f"{prometheus_name(name)} {_number(sum(item.value for item in series))}"


def _timing_lines() -> Iterator[str]:
    for name, metric in sorted(TIMINGS.items()):
        yield from _header_lines(name, metric.help, "histogram")
        for labels, item in _labelled(metric):
            total = 0
            for bound, count in zip((*BOUNDS_S, math.inf), item.buckets, strict=True):
                total += count
                yield f"{name}_bucket{_labels((*labels, ('le', _number(bound))))} {total}"
            yield f"{name}_sum{_labels(labels)} {_number(item.sum_s)}"
            yield f"{name}_count{_labels(labels)} {total}"
    for name, (help, timings) in sorted(_by_consul_name(TIMINGS).items()):
        recent_ms = _recent_ms(timings)
        yield from _header_lines(name, help, "summary")
        yield from (f'{prometheus_name(name)}{{quantile="{q}"}} {_number(quantile(recent_ms, q))}' for q in QUANTILES)
        yield f"{prometheus_name(name)}_sum {_number(sum(timing.sum_s for timing in timings) * 1000)}"
        yield f"{prometheus_name(name)}_count {sum(timing.count for timing in timings)}"


def _recent_ms(timings: list[Timing]) -> list[float]:
    return sorted(seconds * 1000 for timing in timings for seconds in timing.recent())


def _labelled(metric: Metric[Any]) -> Iterator[tuple[Labels, Any]]:
    for values, series in metric.series():
        yield tuple(zip(metric.label_names, values, strict=True)), series


def _by_consul_name(metrics: Mapping[str, Metric[Any]]) -> dict[str, tuple[str, list[Any]]]:
    """Return (help, series) by Consul's name, omitting metrics that have none."""
    by_name: dict[str, tuple[str, list[Any]]] = {}
    for metric in metrics.values():
        for values, series in metric.series():
            name = metric.consul if isinstance(metric.consul, str) else metric.consul.get(values[0], "")
            if name:
                by_name.setdefault(name, (metric.help, []))[1].append(series)
    return by_name


def as_json(samples: Iterable[Sample]) -> dict[str, list[dict[str, Any]]]:
    """Return all metrics in Consul's JSON format. Counts and sums are cumulative since the process started."""
    counters = [
        _json_row(name, labels, item.value, item.value, [])
        for name, metric in sorted(COUNTERS.items())
        for labels, item in _labelled(metric)
    ]
    for name, (_, series) in sorted(_by_consul_name(COUNTERS).items()):
        total = sum(item.value for item in series)
        counters.append(_json_row(name, (), total, total, []))
    timings = [
        _json_row(name, labels, item.count, item.sum_s, item.recent())
        for name, metric in sorted(TIMINGS.items())
        for labels, item in _labelled(metric)
    ]
    for name, (_, series) in sorted(_by_consul_name(TIMINGS).items()):
        count = sum(item.count for item in series)
        total_ms = sum(item.sum_s for item in series) * 1000
        timings.append(_json_row(name, (), count, total_ms, _recent_ms(series)))
    gauges = [{"Name": sample.name, "Value": sample.value, "Labels": dict(sample.labels)} for sample in samples]
    return {"Gauges": gauges, "Points": [], "Counters": counters, "Samples": timings}


def _json_row(name: str, labels: Labels, count: float, total: float, recent: list[float]) -> dict[str, Any]:
    """Return a row. Its rate and distribution are computed from the recent values."""
    mean = sum(recent) / len(recent) if recent else 0.0
    return {
        "Name": name,
        "Count": int(count),
        "Rate": len(recent) / RECENT_S,
        "Sum": total,
        "Min": min(recent, default=0.0),
        "Max": max(recent, default=0.0),
        "Mean": mean,
        "Stddev": math.sqrt(sum((value - mean) ** 2 for value in recent) / len(recent)) if recent else 0.0,
        "Labels": dict(labels),
    }


def _header_lines(name: str, help: str, kind: str) -> Iterator[str]:
    yield f"# HELP {prometheus_name(name)} {help}"
    yield f"# TYPE {prometheus_name(name)} {kind}"


def _labels(labels: Labels) -> str:
    return "{" + ",".join(f'{name}="{_escaped(value)}"' for name, value in labels) + "}" if labels else ""


def _escaped(value: str) -> str:
    return value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")


def _number(value: float) -> str:
    if math.isnan(value):
        return "NaN"
    if math.isinf(value):
        return "+Inf" if value > 0 else "-Inf"
    return str(int(value)) if value == int(value) else repr(value)
