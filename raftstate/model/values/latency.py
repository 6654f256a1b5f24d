"""Latency histograms, and their percentiles. Pure.

Metrics use the few *coarse* buckets of `LATENCY_BOUNDS_S`. A `Histogram` divides each of them into *fine*
buckets, whose middle is within 7% of every latency in them.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from operator import add, mul
from typing import Annotated

import msgspec

from raftstate.model.wire import Wire

LATENCY_BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the coarse buckets; the last bucket has none."""
_SHORTEST_S = 0.00001
_LONGEST_S = 3600.0
_GROWTH_MAX = 1.15


def _fine_bounds() -> Iterator[float]:
    for low, high in pairwise((_SHORTEST_S, *LATENCY_BOUNDS_S, _LONGEST_S)):
        steps = math.ceil(math.log(high / low, _GROWTH_MAX))
        yield from (low * (high / low) ** (step / steps) for step in range(1, steps))
        yield high


FINE_BOUNDS_S = tuple(_fine_bounds())
"""Upper bounds of the fine buckets, which are part of the wire format. The last bucket also takes longer calls."""
LAST_BUCKET = len(FINE_BOUNDS_S) - 1
COARSE_BUCKETS = tuple(bisect_left(LATENCY_BOUNDS_S, bound) for bound in FINE_BOUNDS_S)
"""The coarse bucket of each fine one."""
# The harmonic mean has the same relative distance from both bounds.
_MIDDLES_MS = tuple(round(2000 / (1 / low + 1 / high), 4) for low, high in pairwise((_SHORTEST_S, *FINE_BOUNDS_S)))


class Histogram(Wire, frozen=True):
    """The counts of consecutive fine buckets, from the bucket ``first`` on."""

    first: Annotated[int, msgspec.Meta(ge=0, le=LAST_BUCKET)] = 0
    counts: Annotated[tuple[int, ...], msgspec.Meta(max_length=LAST_BUCKET + 1)] = ()

    @classmethod
    def of(cls, latencies_s: Iterable[float]) -> Histogram:
        """Return the histogram of these latencies."""
        counts = [0] * (LAST_BUCKET + 1)
        for latency_s in latencies_s:
            counts[bisect_left(FINE_BOUNDS_S, latency_s, hi=LAST_BUCKET)] += 1
        return _trimmed(0, counts)

    @property
    def total(self) -> int:
        """The number of calls."""
        return sum(self.counts)

    @property
    def total_s(self) -> float:
        """The sum of the latencies."""
        return sum(map(mul, self.counts, _MIDDLES_MS[self.first :], strict=False)) / 1000

    def latencies(self) -> Iterator[tuple[float, int]]:
        """Yield the middle of each bucket that has calls, in seconds, and their number."""
        for middle_ms, count in zip(_MIDDLES_MS[self.first :], self.counts, strict=False):
            if count > 0:
                yield middle_ms / 1000, count

    def plus(self, other: Histogram) -> Histogram:
        """Return the sum of both."""
        if not (self.counts and other.counts):
            return self if self.counts else other
        first = min(self.first, other.first)
        end = max(self.first + len(self.counts), other.first + len(other.counts))
        counts = tuple(map(add, self._padded(first, end), other._padded(first, end), strict=True))
        return Histogram(first, counts[: LAST_BUCKET + 1 - first])

    def since(self, earlier: Histogram) -> Histogram:
        """Return the increase since an earlier state. For a counter that was reset, the increase is 0."""
        difference = self.plus(earlier.scaled(-1))
        return _trimmed(difference.first, [max(0, count) for count in difference.counts])

    def scaled(self, factor: float) -> Histogram:
        """Return the histogram with each count multiplied, and rounded."""
        return Histogram(self.first, tuple(round(count * factor) for count in self.counts))

    def quantile_ms(self, share: float) -> float:
        """Return the latency that this share of the calls does not exceed, or 0 if there are none."""
        position = _position(self.counts, share)
        return _MIDDLES_MS[min(self.first + position[0], LAST_BUCKET)] if position else 0.0

    def count_above(self, latency_ms: float) -> int:
        """Return the number of calls in the buckets above that of a latency."""
        bucket = bisect_left(FINE_BOUNDS_S, latency_ms / 1000)
        return sum(self.counts[max(0, bucket + 1 - self.first) :])

    def within(self, coarse_bucket: int) -> Histogram:
        """Return the part that lies in one coarse bucket."""
        start = max(0, bisect_left(COARSE_BUCKETS, coarse_bucket) - self.first)
        end = max(0, bisect_left(COARSE_BUCKETS, coarse_bucket + 1) - self.first)
        return Histogram(self.first + start, self.counts[start:end])

    def _padded(self, first: int, end: int) -> tuple[int, ...]:
        return (0,) * (self.first - first) + self.counts + (0,) * (end - self.first - len(self.counts))


NO_LATENCY = Histogram()


def summed_latency(histograms: Iterable[Histogram]) -> Histogram:
    """Return the sum of histograms."""
    total = NO_LATENCY
    for histogram in histograms:
        total = total.plus(histogram)
    return total


def quantile_ms(coarse: Sequence[float], share: float, fine: Histogram = NO_LATENCY) -> float:
    """Return a quantile of a coarse histogram, or 0 if it is empty.

    ``fine`` has some or all of the same calls, and places the quantile within its bucket. If it has no calls in that
    bucket, they are assumed to be spread evenly.
    """
    position = _position(coarse, share)
    if position is None:
        return 0.0
    bucket, fraction = position
    if refined_ms := fine.within(bucket).quantile_ms(fraction):
        return refined_ms
    if bucket >= len(LATENCY_BOUNDS_S):
        return LATENCY_BOUNDS_S[-1] * 1000
    low = LATENCY_BOUNDS_S[bucket - 1] if bucket else 0.0
    return round((low + (LATENCY_BOUNDS_S[bucket] - low) * fraction) * 1000, 2)


def _position(counts: Sequence[float], share: float) -> tuple[int, float] | None:
    """Return the index of the count that holds a quantile, and the fraction of that count which lies below it."""
    rank = share * sum(counts) * (1 - 1e-12)  # a rounding error must not move it to the next call
    for index, count in enumerate(counts):
        if count and count >= rank:
            return index, rank / count
        rank -= count
    return None


def _trimmed(first: int, counts: Sequence[int]) -> Histogram:
    used = [index for index, count in enumerate(counts) if count]
    return Histogram(first + used[0], tuple(counts[used[0] : used[-1] + 1])) if used else NO_LATENCY
