"""Adds up what the search has measured in its fleets."""

from collections import Counter
from collections.abc import Iterator

from tests.simulation.fleet.properties import (
    FAILED,
    HARM,
    MISSED_FAILED,
    MISSED_SLOW,
    POLICIES,
    RECOVERY_ERRORS,
    RECOVERY_SHARES,
    SLOW,
    Limit,
    Measures,
)

HARMED_MAX = 0.01
"""The fraction of the fleets that may be harmed."""
_CALLS = {"Failed calls": FAILED, "Slow calls": SLOW}
_HARMED = "Harmed"
_LOSSES = {
    _HARMED: (HARM, RECOVERY_ERRORS),
    "Missed benefit, failed calls": (MISSED_FAILED,),
    "Missed benefit, slow calls": (MISSED_SLOW,),
    "Share not recovered": (RECOVERY_SHARES,),
}


class Scoreboard:
    def __init__(self) -> None:
        self.fleets = 0
        self._totals: Counter[tuple[Limit, str]] = Counter()
        self._losses: dict[str, list[tuple[float, int]]] = {name: [] for name in _LOSSES}
        """The size and the seed of each."""

    def add(self, seed: int, measures: Measures) -> None:
        self.fleets += 1
        self._totals.update(measures)
        for name, limits in _LOSSES.items():
            exceeded = [value for (limit, _), value in measures.items() if limit in limits and value > limit.value]
            if exceeded:
                self._losses[name].append((max(exceeded), seed))

    @property
    def passes(self) -> bool:
        return len(self._losses[_HARMED]) <= HARMED_MAX * self.fleets

    def figures(self) -> dict[str, float]:
        """Return the scores, for publication."""
        figures: dict[str, float] = {"Fleets": self.fleets}
        for name, limit in _CALLS.items():
            for policy in POLICIES:
                figures[f"{name}, {policy}, %"] = 100 * self._totals[limit, policy] / self.fleets
        for name, losses in self._losses.items():
            figures[f"{name}, %"] = 100 * len(losses) / self.fleets
            figures[f"{name}, worst"] = 100 * max((size for size, _ in losses), default=0)
        return figures

    def lines(self) -> Iterator[str]:
        if not self.fleets:
            return
        yield f"{f'{self.fleets} fleets':30}" + "".join(f"{policy:>15}" for policy in POLICIES)
        for name, limit in _CALLS.items():
            yield f"{name:30}" + "".join(f"{self._totals[limit, policy] / self.fleets:15.1%}" for policy in POLICIES)
        for name, losses in self._losses.items():
            worst = ", ".join(f"{size * 100:.1f} points (seed {seed})" for size, seed in sorted(losses)[:-4:-1])
            yield f"{name}: {len(losses)} fleets ({len(losses) / self.fleets:.2%}); worst: {worst or 'none'}"
