"""The method of timed comparisons, on a simulated machine whose speed drifts."""

import math
import random
from functools import partial

import pytest

from benchmarks.support import turns
from benchmarks.support.turns import CPU, P99, Ratio, Turn

RUNS = 40


def simulated(chance: random.Random, factor: float) -> Ratio:
    drift = 0.0

    def turn(cost: float) -> Turn:
        nonlocal drift
        drift = 0.98 * drift + chance.gauss(0, 0.05)
        return Turn(1, {CPU: cost * math.exp(drift + chance.gauss(0, 0.1))})

    taken = turns.alternate({"a": partial(turn, factor), "b": partial(turn, 1)}, [("a", "b")], [CPU], math.inf)
    return turns.ratio_of(taken["a"], taken["b"], CPU)


@pytest.mark.parametrize("factor", [1, 1.1])
def test_an_interval_is_narrow_and_holds_the_true_ratio(factor: float, monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(1)
    monkeypatch.setattr(turns, "random", chance)
    ratios = [simulated(chance, factor) for _ in range(RUNS)]
    assert max(ratio.error for ratio in ratios) <= turns.PRECISION
    assert sum(ratio.lowest <= factor <= ratio.highest for ratio in ratios) >= 0.85 * RUNS
    assert sum(ratio.is_clear == (factor > 1) for ratio in ratios) >= 0.85 * RUNS


def test_the_warm_up_does_not_count_and_the_time_is_limited() -> None:
    numbers = iter(range(100))
    taken = turns.alternate({"a": lambda: Turn(next(numbers), {})}, [], [CPU], limit_s=0)
    assert [turn.operations for turn in taken["a"]] == [2, 3, 4, 5, 6]


def test_values_are_those_of_all_turns_together() -> None:
    taken = [Turn(1, {CPU: 201}, [9.0]), Turn(199, {CPU: 199}, [0.001] * 199)]
    assert turns.value_of(taken, CPU) == 2
    assert turns.value_of(taken, P99) == 1
