"""Generated releases: good ones are promoted, also on a busy machine, and bad ones are withdrawn in bounded time."""

import random
from collections import Counter
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from node.server.traffic.canary.decision import Observation, decide
from node.server.traffic.canary.warm_up import ROUND_S_MIN
from raftstate.model.rows.canary import DEFAULT_THRESHOLDS, Canary, Sample, Schedule
from raftstate.model.values.latency import Histogram
from raftstate.model.values.outcomes import Outcomes

LOOK_S = 2.0
MIN_CALLS = 100


class Release(NamedTuple):
    """How the new version differs from the stable one."""

    more_errors: float = 0.0
    more_client_errors: float = 0.0
    slowdown: float = 1.0
    cold_s: float = 0.0
    """For how long after its start it is ten times slower."""


class Ending(NamedTuple):
    canary: Canary
    late_s: float
    """For how long its last step has had enough calls."""


@cache
def periods(
    calls: int, error_rate: float, client_error_rate: float, median_s: float, delay_s: float
) -> list[Outcomes]:
    """Return periods to draw from, with independent errors and log-normal latencies."""
    rng = random.Random(f"{calls} {error_rate} {client_error_rate} {median_s} {delay_s}")

    def period() -> Outcomes:
        draws = [rng.random() for _ in range(calls)]
        errors = sum(draw < error_rate for draw in draws)
        client_errors = sum(draw < error_rate + client_error_rate for draw in draws) - errors
        latencies_s = (median_s * rng.lognormvariate(0, 0.7) + delay_s * rng.random() for _ in range(calls))
        return Outcomes(calls, errors, client_errors, Histogram.of(latencies_s))

    return [period() for _ in range(20 if delay_s else 100)]


def delays_s(rng: random.Random, *, is_busy: bool) -> Iterator[float]:
    """Yield a process's scheduling delay at each look. On a busy machine, it is starved a sixth of the time."""
    while True:
        yield from [0.0] * round(rng.expovariate(1 / 10))
        yield from [rng.choice((0.05, 0.4)) if is_busy else 0.0] * rng.choice((1, 1, 1, 2, 2, 5))


def roll_out(seed: int, release: Release, *, is_busy: bool = False, warm_up_s: float | None = None) -> Ending:
    rng = random.Random(seed)
    calls = rng.choice((100, 400))
    error_rate, client_error_rate = rng.choice(((0.001, 0.0), (0.01, 0.2), (0.05, 0.0)))
    thresholds = DEFAULT_THRESHOLDS if warm_up_s is None else replace(DEFAULT_THRESHOLDS, warm_up_s=warm_up_s)
    schedule = Schedule((5.0, 25.0, 50.0, 100.0), rng.choice((20.0, 60.0)), MIN_CALLS, {}, thresholds)
    canary = Canary("shop", "id", "version=v2", "", schedule, "running", step=1)
    old_delays_s = delays_s(random.Random(f"old {seed}"), is_busy=is_busy)
    new_delays_s = delays_s(random.Random(f"new {seed}"), is_busy=is_busy)
    new_rates = error_rate + release.more_errors, client_error_rate + release.more_client_errors
    age_s = 0.0
    late_s = 0.0
    while canary.is_active:
        assert age_s < 3600, canary.progress.waits_for
        late_s = late_s + LOOK_S if canary.progress.total.canary.calls >= MIN_CALLS else 0.0
        share = round(calls * canary.weight / 100)
        slowdown = 10 if age_s < release.cold_s else release.slowdown
        old = rng.choice(periods(calls - share, error_rate, client_error_rate, 0.02, next(old_delays_s)))
        new = rng.choice(periods(share, *new_rates, 0.02 * slowdown, next(new_delays_s)))
        canary = decide(canary, Observation(LOOK_S, Sample(old, new), 1, 1))
        age_s += LOOK_S
    return Ending(canary, late_s)


def promotions(seeds: int, release: Release, *, is_busy: bool = False, warm_up_s: float | None = None) -> int:
    endings = (roll_out(seed, release, is_busy=is_busy, warm_up_s=warm_up_s) for seed in range(seeds))
    return Counter(ending.canary.state for ending in endings)["promoted"]


def test_good_releases_survive_a_cold_start_and_a_busy_machine() -> None:
    assert promotions(6, Release(cold_s=30), is_busy=True) == 6
    assert promotions(6, Release(cold_s=30), is_busy=True, warm_up_s=0) <= 2


@pytest.mark.slow
@pytest.mark.parametrize(("release", "is_busy"), [(Release(), False), (Release(), True), (Release(cold_s=20), True)])
def test_at_most_one_percent_of_good_releases_roll_back(release: Release, is_busy: bool) -> None:
    assert promotions(300, release, is_busy=is_busy) >= 297


@pytest.mark.parametrize("seeds", [3, pytest.param(50, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("release", "within_s"),
    [
        (Release(more_errors=0.2), 30),
        (Release(more_client_errors=0.75, slowdown=0.1), LOOK_S),
        (Release(more_client_errors=0.3), 30),
        (Release(slowdown=3), 30 + DEFAULT_THRESHOLDS.warm_up_s + 2 * ROUND_S_MIN),
    ],
)
def test_a_bad_release_is_withdrawn_in_its_first_step(release: Release, within_s: float, seeds: int) -> None:
    for seed in range(seeds):
        canary, late_s = roll_out(seed, release)
        assert (canary.state, canary.step) == ("rolled-back", 1)
        assert late_s <= within_s


@pytest.mark.slow
@pytest.mark.parametrize("release", [Release(more_errors=0.2), Release(more_client_errors=0.3), Release(slowdown=3)])
def test_a_busy_machine_hides_no_bad_release(release: Release) -> None:
    assert promotions(100, release, is_busy=True) == 0
