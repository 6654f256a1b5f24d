"""Compares interleaved measurements of two releases: their ratio, its uncertainty, and the verdict."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.support.data_plane_report import number

SAME = 0.03
"""Up to so much, two figures count as the same."""
WORSE = "WORSE"


class Comparison(NamedTuple):
    """One metric, measured for both releases."""

    figure: str
    rounds: Sequence[tuple[float, float]]
    """Of the older release and of the newer one."""

    @property
    def ratio(self) -> float:
        """The ratio of the newer release to the older: the median of the rounds' ratios."""
        return statistics.median(self._ratios())

    @property
    def scatter(self) -> float:
        """The ratio's uncertainty: twice the median's standard error, or 0 for a single round. It is estimated from
        the interquartile range, because other load on the machine distorts some rounds.
        """
        ratios = self._ratios()
        if len(ratios) < 2:
            return 0.0
        first, _, third = statistics.quantiles(ratios)
        return 2 * 0.93 * (third - first) / len(ratios) ** 0.5

    @property
    def verdict(self) -> str:
        """Which one is better, if any."""
        more = self.ratio - 1 if self.figure.endswith(("/s", "per_s")) else 1 - self.ratio
        if abs(more) <= SAME:
            return "same"
        if abs(more) <= self.scatter or len(self.rounds) < 2:
            return "unsure"
        return "better" if more > 0 else WORSE

    def _ratios(self) -> list[float]:
        return [new / old if old else 1.0 + (new > 0) for old, new in self.rounds]


def title(older: str, newer: str) -> str:
    """Return the table's header."""
    return f"{'':58}{older:>12}{newer:>12}{'ratio':>8}"


def line(one: Comparison) -> str:
    """Return a figure's row."""
    older, newer = (number(statistics.median(values)) for values in zip(*one.rounds, strict=True))
    return f"{one.figure:58}{older:>12}{newer:>12}{one.ratio:>8.2f} ±{one.scatter:.2f}  {one.verdict}"
