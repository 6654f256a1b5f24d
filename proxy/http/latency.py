"""Counts latencies in the buckets of `raftstate.model.values.latency`."""

from typing import Final

from librt.vecs import vec
from mypy_extensions import i64

from raftstate.model.values.latency import COARSE_BUCKETS, FINE_BOUNDS_S, NO_LATENCY, Histogram

_BOUNDS_S: Final = vec[float](list(FINE_BOUNDS_S))
"""Compiled code searches unboxed floats three times as fast as a list."""
_COARSE: Final[list[int]] = list(COARSE_BUCKETS)


def bucket_of(seconds: float) -> int:
    """Return the fine bucket of a latency. Compiled, this search is faster than :mod:`bisect`."""
    low: i64 = 0
    high: i64 = len(_BOUNDS_S) - 1
    while low < high:
        middle = (low + high) >> 1
        if seconds > _BOUNDS_S[middle]:
            low = middle + 1
        else:
            high = middle
    return low


class LatencyCounter:
    """A histogram that stores only the buckets between its fastest and its slowest call."""

    def __init__(self) -> None:
        self._first = 0
        self._counts: list[int] = []

    def add(self, bucket: int) -> None:
        """Count a call."""
        if not self._first <= bucket < self._first + len(self._counts):
            self._include(bucket)
        self._counts[bucket - self._first] += 1

    def _include(self, bucket: int) -> None:
        first = self._first if self._counts else bucket
        self._counts = [0] * (first - bucket) + self._counts + [0] * (bucket + 1 - first - len(self._counts))
        self._first = min(first, bucket)

    def is_empty(self) -> bool:
        """Whether no call was counted."""
        return not self._counts

    def fine(self) -> Histogram:
        """Return the counts so far."""
        return Histogram(self._first, tuple(self._counts)) if self._counts else NO_LATENCY

    def coarse(self) -> tuple[int, ...]:
        """Return the counts in the buckets of the metrics."""
        totals = [0] * (_COARSE[-1] + 1)
        for index, count in enumerate(self._counts):
            totals[_COARSE[self._first + index]] += count
        return tuple(totals)
