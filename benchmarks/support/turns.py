"""The method of all timed comparisons.

A machine's speed drifts within seconds. So after a warm-up, the sides take short turns in random order, and the sums
of their costs are divided. This goes on until the ratio's 95% confidence interval is narrow, or the time is up.

The interval is a jackknife over blocks of consecutive rounds, which allows for disturbances that outlast a turn. It
covers the noise within a run, but not the differences between two starts of a program or between two machines.
"""

import argparse
import math
import random
import statistics
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, override

from benchmarks.support.cpu_time import cpu_s

CPU = "CPU µs"
ELAPSED = "elapsed µs"
RATE = "per s"
MEDIAN = "median ms"
P99 = "p99 ms"
_QUANTILES = {MEDIAN: 0.5, P99: 0.99}
NO_DIFFERENCE = "no clear difference"
PRECISION = 0.05
WARM_UP_ROUNDS = 2
BLOCKS = 20
ROUNDS_MIN = 5
"""So many rounds are measured even if the time is up."""
CHECK_ROUNDS = 10
"""From `BLOCKS` rounds on, the interval is checked this often. Each check may find it narrow by luck."""


class Turn(NamedTuple):
    """What one side has done in one turn."""

    operations: float
    costs: Mapping[str, float]
    """The totals of all operations, by measure."""
    latencies_s: Sequence[float] = ()


Side = Callable[[], Turn]
Pairs = Sequence[tuple[str, str]]
"""The names of the sides to divide: ours, and the one that counts as 1."""


class Ratio(NamedTuple):
    """A ratio, and its 95% confidence interval."""

    value: float
    lowest: float
    highest: float

    @property
    def is_clear(self) -> bool:
        """Whether the interval excludes 1, as it is shown."""
        return not round(self.lowest, 2) <= 1 <= round(self.highest, 2)

    @property
    def error(self) -> float:
        """The interval's longer half, as a fraction of the value."""
        return self.highest / self.value - 1

    @property
    def interval(self) -> str:
        return f"({self.lowest:.2f} to {self.highest:.2f})"

    @override
    def __str__(self) -> str:
        return f"{self.value:.2f} {self.interval}" if self.is_clear else f"{NO_DIFFERENCE} {self.interval}"


class Meter:
    """Makes a side of a function that works, and returns its number of operations or the latency of each.

    A turn is charged all CPU time since the previous one. That includes deferred work, such as garbage collection.
    """

    def __init__(self, pids: Collection[int], work: Callable[[], float | list[float]]) -> None:
        self._pids = pids
        self._work = work
        self._used_s = cpu_s(pids)

    def __call__(self) -> Turn:
        started_at = time.perf_counter()
        done = self._work()
        elapsed_s = time.perf_counter() - started_at
        before_s = self._used_s
        self._used_s = cpu_s(self._pids)
        costs = {CPU: 1e6 * (self._used_s - before_s), ELAPSED: 1e6 * elapsed_s}
        return Turn(len(done), costs, done) if isinstance(done, list) else Turn(done, costs)


def value_of(turns: Sequence[Turn], measure: str) -> float:
    """Return a cost per operation, the rate or a percentile of the latencies, of all turns together."""
    if measure == RATE:
        return 1e6 / value_of(turns, ELAPSED)
    if measure in _QUANTILES:
        ordered = sorted(latency for turn in turns for latency in turn.latencies_s)
        return 1e3 * ordered[int(_QUANTILES[measure] * len(ordered))]
    return sum(turn.costs[measure] for turn in turns) / sum(turn.operations for turn in turns)


def ratio_of(ours: Sequence[Turn], theirs: Sequence[Turn], measure: str) -> Ratio:
    """Divide two sides' values. They need the same rounds, and at least `ROUNDS_MIN`."""
    blocks = min(BLOCKS, len(ours))

    def log_ratio_without(block: int) -> float:
        kept = [at for at in range(len(ours)) if at * blocks // len(ours) != block]
        return math.log(value_of([ours[at] for at in kept], measure) / value_of([theirs[at] for at in kept], measure))

    degrees = blocks - 1
    standard_error = math.sqrt(degrees * statistics.pvariance(map(log_ratio_without, range(blocks))))
    student_t = 1.96 + 2.4 / degrees + 3.4 / degrees**2  # within 1% of the 97.5% quantile
    factor = math.exp(student_t * standard_error)
    value = value_of(ours, measure) / value_of(theirs, measure)
    return Ratio(value, value / factor, value * factor)


def alternate(
    sides: Mapping[str, Side], pairs: Pairs, measures: Sequence[str], limit_s: float, *, warms_up: bool = True
) -> dict[str, list[Turn]]:
    """Return each side's turns, once these ratios are precise or the time is up. No ``measures`` means all costs."""
    for side in [*sides.values()] * WARM_UP_ROUNDS if warms_up else ():
        side()
    taken: dict[str, list[Turn]] = {name: [] for name in sides}

    def is_precise(ours: str, theirs: str) -> bool:
        wanted = measures or taken[ours][0].costs
        return all(ratio_of(taken[ours], taken[theirs], measure).error <= PRECISION for measure in wanted)

    deadline = time.monotonic() + limit_s
    rounds = 0
    while rounds < ROUNDS_MIN or time.monotonic() < deadline:
        for name in random.sample(list(sides), len(sides)):
            taken[name].append(sides[name]())
        rounds += 1
        if rounds >= BLOCKS and rounds % CHECK_ROUNDS == 0 and all(is_precise(*pair) for pair in pairs):
            break
    return taken


def compare(
    title: str,
    sides: Mapping[str, Side],
    pairs: Pairs,
    limit_s: float,
    measures: Sequence[str] = (CPU,),
    also: Sequence[str] = (),
    *,
    warms_up: bool = True,
) -> dict[str, float]:
    """Measure and print a row. Return its columns, which are ``SIDE MEASURE`` and ``OURS/THEIRS MEASURE``.

    Pairs with an absent side are skipped. The measures in ``also`` are reported, but need not become precise.
    """
    pairs = [pair for pair in pairs if sides.keys() >= set(pair)]
    taken = alternate(sides, pairs, measures, limit_s, warms_up=warms_up)
    columns: dict[str, float] = {"rounds": min(map(len, taken.values()))}
    print(f"{title} ({columns['rounds']} rounds)")
    for measure in (*measures, *also):
        cells = []
        for name, turns in taken.items():
            value = value_of(turns, measure)
            columns[f"{name} {measure}"] = value
            cells.append(f"{name} {value:,.{1 if value >= 10 else 3}f}")
        for ours, theirs in pairs:
            ratio = ratio_of(taken[ours], taken[theirs], measure)
            columns.update(zip(ratio_columns(f"{ours}/{theirs} {measure}"), ratio, strict=True))
            cells.append(f"{ours}/{theirs} {ratio}")
        print(f"  {measure}: {'; '.join(cells)}", flush=True)
    return columns


def ratio_columns(column: str) -> tuple[str, str, str]:
    """Return the columns of a result that hold a `Ratio`."""
    return column, f"{column}, lowest", f"{column}, highest"


def add_option(parser: argparse.ArgumentParser) -> None:
    """Declare ``--limit``."""
    text = f"the seconds after which a row ends, even if it has not reached ±{PRECISION:.0%}% (default: 40)"
    parser.add_argument("--limit", type=float, default=40, help=text)
