"""Decides whether a figure is clearly worse than in an older release, and formats the comparison."""

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.pages.tables import number
from benchmarks.support.turns import NO_DIFFERENCE, Ratio, Turn, ratio_of

WORSE = "WORSE"


class Margin(NamedTuple):
    """Two values count as the same unless they differ by more than both of these."""

    share: float = 0.1
    """Of the smaller value. Two timings of the same program can differ by this much."""
    amount: float = 0.0
    """In the figure's own unit."""


class Comparison(NamedTuple):
    """One measurement of a figure in both releases."""

    figure: str
    turns: Sequence[tuple[float, float]]
    """The values of the older release and of the newer one."""
    is_timed: bool = False
    """Whether these are turns of equal size from `benchmarks.support.turns`, and not outcomes of a scenario."""

    def values(self) -> tuple[float, float]:
        """Return the value of the older release and of the newer one."""
        older, newer = zip(*self.turns, strict=True)
        if self.is_timed:
            return statistics.fmean(older), statistics.fmean(newer)
        return statistics.median(older), statistics.median(newer)

    def ratio(self) -> Ratio:
        """Divide the newer release by the older one."""
        older, newer = ([Turn(1, {self.figure: value}) for value in side] for side in zip(*self.turns, strict=True))
        return ratio_of(newer, older, self.figure)

    def verdict(self, margin: Margin) -> str:
        """Return how the newer release compares."""
        if self.is_timed and not self.ratio().is_clear:
            return NO_DIFFERENCE
        older, newer = self.values()
        if older == newer or abs(newer - older) <= max(margin.share * min(older, newer), margin.amount):
            return "same"
        higher_is_better = self.figure.endswith(("/s", "per_s"))
        return "better" if (newer > older) == higher_is_better else WORSE


def final_verdict(first: Comparison, second: Comparison | None, margin: Margin) -> str:
    """Return `WORSE` only if a second measurement has confirmed it."""
    verdict = first.verdict(margin)
    if verdict != WORSE or second is None or second.verdict(margin) == WORSE:
        return verdict
    return "not confirmed"


def title(older: str, newer: str) -> str:
    """Return the table's header."""
    return f"{'':62}{older[:11]:>12}{newer[:11]:>12}"


def line(first: Comparison, second: Comparison | None, margin: Margin) -> str:
    """Return a figure's row."""
    older, newer = map(number, first.values())
    text = f"  {first.figure:60}{older:>12}{newer:>12}  {final_verdict(first, second, margin)}"
    if first.is_timed:
        text += f" {first.ratio().interval}"
    if second is not None and first.verdict(margin) == WORSE:
        text += f" (again: {' and '.join(map(number, second.values()))})"
    return text
