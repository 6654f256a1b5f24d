"""Proxy metrics: plain integers, rendered on request."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping

import msgspec

from proxy.telemetry.metric_names import HELP
from raftstate.model.values.prometheus import Labels as Labels
from raftstate.model.values.prometheus import header_lines, sample_line


class PairStats:
    """Connections and bytes between one source and one destination service, in one direction of this sidecar."""

    __slots__ = ("active", "bytes_in", "bytes_out", "total")

    def __init__(self) -> None:
        self.total = 0
        self.active = 0
        self.bytes_in = 0
        """Bytes from the app on connections that have ended."""
        self.bytes_out = 0
        """Bytes to the app on connections that have ended."""


class Metrics:
    """All metrics of a sidecar."""

    def __init__(self) -> None:
        self.pairs: dict[tuple[str, str, str], PairStats] = defaultdict(PairStats)
        """By (direction ``inbound`` or ``outbound``, source, destination)."""
        self.counters: dict[tuple[str, Labels], int] = defaultdict(int)
        self.gauges: dict[str, Callable[[], Iterable[tuple[Labels, float]]]] = {}
        """Functions that compute metrics on request."""

    def count(self, name: str, amount: int = 1, /, **labels: str) -> None:
        """Add to the counter ``name`` with these labels."""
        self.counters[name, tuple(labels.items())] += amount

    def pair(self, direction: str, source: str, destination: str) -> PairStats:
        """Return the counters of a pair, created on first use."""
        return self.pairs[direction, source, destination]

    def snapshot(self) -> Snapshot:
        """Return the current values."""
        return Snapshot(
            pairs=[
                (*key, stats.total, stats.active, stats.bytes_in, stats.bytes_out)
                for key, stats in sorted(self.pairs.items())
                if key[1] or stats.total  # an upstream's pair has no source until the proxy is configured
            ],
            counters=[(name, labels, value) for (name, labels), value in sorted(self.counters.items())],
            gauges=[(name, labels, value) for name, read in sorted(self.gauges.items()) for labels, value in read()],
        )

    def as_dict(self) -> dict[str, object]:
        """Return all metrics as built-in types, for JSON."""
        return self.snapshot().as_dict()

    def render(self) -> str:
        """Return Prometheus text."""
        return self.snapshot().render()


class Snapshot(msgspec.Struct):
    """Metrics of a sidecar, or of several worker processes, at one moment."""

    pairs: list[tuple[str, str, str, int, int, int, int]] = []
    """Direction, source and destination, then the :class:`PairStats` fields: total, active, bytes in, bytes out."""
    counters: list[tuple[str, Labels, float]] = []
    gauges: list[tuple[str, Labels, float]] = []

    def as_dict(self) -> dict[str, object]:
        """Return all metrics as built-in types, for JSON."""
        return {
            "pairs": [
                {
                    "direction": direction, "source": source, "destination": destination,
                    "connections_total": total, "connections_active": active,
                    "bytes_from_app": bytes_in, "bytes_to_app": bytes_out,
                }
                for direction, source, destination, total, active, bytes_in, bytes_out in self.pairs
            ],
            "counters": [_sample(*sample) for sample in self.counters],
            "gauges": [_sample(*sample) for sample in self.gauges],
        }  # fmt: skip

    def samples(self) -> Iterator[tuple[str, Labels, float]]:
        """Yield the name, labels and value of each sample."""
        for direction, source, destination, total, active, bytes_in, bytes_out in self.pairs:
            labels: Labels = (("direction", direction), ("source", source), ("destination", destination))
            yield "lictor_connections_total", labels, total
            yield "lictor_app_received_bytes_total", labels, bytes_in
            yield "lictor_app_sent_bytes_total", labels, bytes_out
            yield "lictor_connections_active", labels, active
        yield from (*self.counters, *self.gauges)

    def render(self) -> str:
        """Return Prometheus text."""
        lines: list[str] = []
        series: dict[str, list[tuple[Labels, float]]] = defaultdict(list)
        for name, labels, value in self.samples():
            series[name].append((labels, value))
        family = ""
        for name, samples in sorted(series.items(), key=lambda item: (_family(item[0]), item[0])):
            if _family(name) != family:
                family = _family(name)
                lines.extend(header_lines(family, HELP.get(family), _type(name)))
            lines.extend(sample_line(name, labels, value) for labels, value in samples)
        return "\n".join(lines) + "\n"

    def monotonic_only(self) -> Snapshot:
        """Return the metrics that remain valid after the process has exited: the monotonic ones."""
        return Snapshot(
            pairs=[(*pair[:4], 0, pair[5], pair[6]) for pair in self.pairs],
            counters=self.counters,
            gauges=[sample for sample in self.gauges if sample[0].endswith(_MONOTONIC)],
        )


_HISTOGRAM = ("_bucket", "_sum", "_count")


def _family(name: str) -> str:
    """Return the metric name of a series; a histogram has three series."""
    return next((name.removesuffix(end) for end in _HISTOGRAM if name.endswith(end)), name)


def _type(name: str) -> str:
    return "counter" if name.endswith("_total") else "histogram" if name.endswith(_HISTOGRAM) else "gauge"


_MONOTONIC = ("_total", "_bucket", "_sum", "_count")
_MERGED_BY_MIN = frozenset({
    "lictor_job_last_success_timestamp_seconds",
    "lictor_audit_mode", "lictor_certificate_expiry_seconds", "lictor_certificate_issued_seconds", "lictor_ready",
    "lictor_public_certificate_expiry_seconds", "lictor_public_certificate_lifetime_seconds",
})  # fmt: skip
"""Metrics that are merged by minimum instead of by sum."""


def merged(snapshots: Iterable[Snapshot]) -> Snapshot:
    """Merge the metrics of several processes."""
    pairs: dict[tuple[str, str, str], tuple[int, int, int, int]] = {}
    counters: dict[tuple[str, Labels], float] = defaultdict(int)
    gauges: dict[tuple[str, Labels], float] = {}
    for snapshot in snapshots:
        for direction, source, destination, *counts in snapshot.pairs:
            before = pairs.get((direction, source, destination), (0, 0, 0, 0))
            total, active, bytes_in, bytes_out = (a + b for a, b in zip(before, counts, strict=True))
            pairs[direction, source, destination] = (total, active, bytes_in, bytes_out)
        for name, labels, value in snapshot.counters:
            counters[name, labels] += value
        for name, labels, value in snapshot.gauges:
            previous = gauges.get((name, labels))
            if previous is None:
                gauges[name, labels] = value
            else:
                gauges[name, labels] = min(previous, value) if name in _MERGED_BY_MIN else previous + value
    return Snapshot(
        pairs=[(*key, *counts) for key, counts in sorted(pairs.items())],
        counters=[(*key, value) for key, value in sorted(counters.items())],
        gauges=[(*key, value) for key, value in gauges.items()],  # preserves the order of buckets
    )


def labeled(label: str, snapshots: Mapping[str, Snapshot]) -> Snapshot:
    """Combine the metrics of several sidecars for rendering. Each sample gets its snapshot's key as ``label``."""
    return Snapshot(
        gauges=[
            (name, ((label, key), *labels), value)
            for key, snapshot in sorted(snapshots.items())
            for name, labels, value in snapshot.samples()
        ]
    )


def _sample(name: str, labels: Labels, value: float) -> dict[str, object]:
    return {"name": name, "labels": dict(labels), "value": value}
