"""When a rollout advances, waits, pauses and rolls back."""

from __future__ import annotations

import random
from collections import Counter
from functools import cache
from math import comb
from typing import Any

import pytest
from msgspec.structs import replace

from node.observability.traffic.breakdown import NodeCounts, SubsetReports
from node.server.traffic.canary import comparison
from node.server.traffic.canary.decision import Observation, decide, with_state
from node.server.traffic.canary.sampling import Sampler
from raftstate.model.rows.canary import Canary, Sample, Schedule
from raftstate.model.values.latency import Histogram
from raftstate.model.values.outcomes import Outcomes
from tests.support.canary import outcomes

NEW = Canary("shop", "id", "version=v2", "", Schedule((5.0, 25.0, 50.0, 100.0), 20.0, 100))
RUNNING = replace(NEW, state="running", step=1)
LONG = replace(RUNNING, schedule=replace(NEW.schedule, every_s=3600.0))
GOOD = Sample(outcomes(380), outcomes(20))
IDLE = Sample()


def after(canary: Canary, seconds: int, sample: Sample, **fields: Any) -> Canary:
    """Observe the same every 2 s."""
    for _ in range(seconds // 2):
        if canary.is_active:
            canary = decide(canary, replace(Observation(2.0, sample, 1, 1), **fields))
    return canary


def test_a_step_needs_an_instance_its_time_and_its_calls() -> None:
    waiting = after(NEW, 600, Sample(outcomes(400)), canary_instances=0)
    assert (waiting.state, waiting.weight) == ("waiting", 0)
    assert [after(waiting, seconds, GOOD).weight for seconds in (2, 20, 22, 42, 62)] == [5, 5, 25, 50, 100]
    few = after(RUNNING, 60, Sample(outcomes(19), outcomes(1)))
    assert (few.weight, few.progress.waits_for) == (5, "calls: the canary has had 30 of 100")


def test_an_idle_service_waits_without_writes_and_says_why() -> None:
    assert after(RUNNING, 2, IDLE).progress.waits_for == "calls: the canary has had 0 of 100"
    idle = after(RUNNING, 60, IDLE)
    assert "no built-in sidecar or gateway has reported any" in idle.progress.waits_for
    assert after(idle, 600, IDLE) == idle


def test_missing_reports_never_promote() -> None:
    canary = after(RUNNING, 200, GOOD, is_complete=False)
    assert (canary.weight, canary.progress.waits_for) == (5, "current traffic reports from its callers' agents")
    assert after(canary, 200, IDLE).weight == 5
    assert after(canary, 2, GOOD).weight == 25


@pytest.mark.parametrize("good_s", [0, 600])
@pytest.mark.parametrize(
    ("bad", "reason"),
    [(outcomes(20, 4), "failed"), (outcomes(20, latency_ms=60), "latency"), (outcomes(20, client_errors=20), "4xx")],
)
def test_a_regression_rolls_back_however_late_it_begins(bad: Outcomes, reason: str, good_s: int) -> None:
    canary = after(after(LONG, good_s, GOOD), 12, Sample(GOOD.stable, bad))
    assert (canary.state, canary.weight) == ("rolled-back", 0)
    assert reason in canary.reason


def test_a_certain_but_small_difference_passes() -> None:
    assert after(RUNNING, 60, Sample(outcomes(9000), outcomes(9000, 40, 25))).state == "promoted"


def test_an_uncertain_regression_holds_the_step() -> None:
    canary = after(after(RUNNING, 2, Sample(outcomes(100), outcomes(100, 8))), 60, IDLE)
    assert canary.weight == 5
    assert "to rule out chance: 8 of 100" in canary.progress.waits_for


def test_a_slow_tail_rolls_back_but_a_cold_start_does_not() -> None:
    cold = after(RUNNING, 2, Sample(GOOD.stable, outcomes(20, latency_ms=900)))
    assert after(cold, 100, GOOD).state == "promoted"
    slow_tail = Sample(GOOD.stable, outcomes(17).plus(outcomes(3, latency_ms=900)))
    assert "p95 latency" in after(RUNNING, 100, slow_tail).reason


def test_an_ejected_canary_never_passes() -> None:
    ejected = after(RUNNING, 2, Sample(outcomes(395), outcomes(5, 5)))
    assert ejected.state == "running"
    assert after(ejected, 8, Sample(outcomes(400))).state == "rolled-back"
    ejected_late = after(RUNNING, 2, Sample(outcomes(9000), outcomes(900, 5)))
    assert "avoided the canary" in after(ejected_late, 60, Sample(outcomes(400))).progress.waits_for


def test_losing_all_instances_rolls_back_without_calls() -> None:
    assert after(RUNNING, 8, IDLE, canary_instances=0).state == "running"
    assert after(RUNNING, 10, IDLE, canary_instances=0).state == "rolled-back"


@pytest.mark.parametrize(
    ("sample", "instances"),
    [
        (Sample(outcomes(380, 190), outcomes(20, 10)), 1),
        (Sample(outcomes(380, latency_ms=500), outcomes(20, latency_ms=500)), 1),
        (IDLE, 0),
    ],
)
def test_a_shared_outage_pauses_until_it_ends(sample: Sample, instances: int) -> None:
    canary = after(after(RUNNING, 4, GOOD), 200, sample, stable_instances=instances, canary_instances=instances)
    assert (canary.state, canary.paused_by, canary.weight) == ("paused", "outage", 5)
    assert after(canary, 100, GOOD).state == "promoted"


def test_a_canary_that_cures_the_failures_passes() -> None:
    assert after(RUNNING, 60, Sample(outcomes(380, 300, 1), outcomes(20))).state == "promoted"


def test_a_pause_keeps_the_guard_unless_the_entries_were_edited() -> None:
    bad = Sample(GOOD.stable, outcomes(20, 10))
    paused = after(with_state(RUNNING, "paused", "", "operator"), 100, GOOD)
    assert paused.weight == 5
    assert after(paused, 10, bad).state == "rolled-back"
    assert after(after(RUNNING, 2, GOOD, edited="service-splitter"), 100, bad).paused_by == "edit"


@cache
def noisy_periods(calls: int, error_rate: float, median_s: float) -> list[Outcomes]:
    """Return periods to draw from, with independent errors and log-normal latencies."""
    rng = random.Random(f"{calls} {error_rate} {median_s}")
    return [
        Outcomes(
            calls,
            sum(rng.random() < error_rate for _ in range(calls)),
            latency=Histogram.of(median_s * rng.lognormvariate(0, 0.7) for _ in range(calls)),
        )
        for _ in range(300)
    ]


def roll_out(seed: int, more_errors: float = 0, slowdown: float = 1) -> tuple[Canary, int]:
    """Return a rollout's end, and for how many seconds its last step had enough calls."""
    rng = random.Random(seed)
    calls = rng.choice((100, 400))
    error_rate = rng.choice((0.001, 0.01, 0.05))
    canary = RUNNING
    late_s = 0
    while canary.is_active:
        late_s = late_s + 2 if canary.progress.total.canary.calls >= canary.schedule.min_calls else 0
        share = round(calls * canary.weight / 100)
        old = rng.choice(noisy_periods(calls - share, error_rate, 0.02))
        new = rng.choice(noisy_periods(share, error_rate + more_errors, 0.02 * slowdown))
        canary = decide(canary, Observation(2.0, Sample(old, new), 1, 1))
    return canary, late_s


@pytest.mark.slow
def test_under_one_percent_of_equal_versions_roll_back() -> None:
    endings = Counter(roll_out(seed)[0].state for seed in range(1000))
    print(endings)
    assert endings["promoted"] > 990


@pytest.mark.parametrize("fault", [{"more_errors": 0.2}, {"slowdown": 3}])
def test_a_bad_version_is_withdrawn_within_30_s_of_enough_calls(fault: dict[str, float]) -> None:
    for seed in range(50):
        canary, late_s = roll_out(seed, **fault)
        assert (canary.state, canary.step) == ("rolled-back", 1)
        assert late_s <= 30


def test_the_p_value_bounds_fishers_exact_test() -> None:
    for bad in range(21):
        for other in range(0, 61, 3):
            both = bad + other
            exact = sum(comb(20, k) * comb(60, both - k) for k in range(bad, both + 1)) / comb(80, both)
            bound = comparison.p_value(bad, 20, other, 60)
            assert exact * (1 - 1e-9) <= bound <= (1.1 * exact if exact < 0.01 else 1)


def test_all_looks_together_spend_the_error_budget() -> None:
    spent = comparison.TESTS_PER_LOOK * sum(map(comparison.significance_level, range(1, 20_000)))
    assert 0.99 < spent / comparison.FALSE_ROLLBACK_RATE < 1


def reports(calls: int, since: float = 1, age_s: float = 1) -> SubsetReports:
    caller = NodeCounts(since, age_s, {"canary": outcomes(calls)})
    return SubsetReports({"caller": caller, "other": NodeCounts(1, 1, {}), "dead": NodeCounts(1, 99, {})}, (), ())


def test_samples_have_only_new_calls() -> None:
    sampler = Sampler()
    sequence = (
        reports(1, age_s=14),
        reports(50),
        reports(60),
        reports(55, age_s=5),
        reports(61),
        reports(2, 9),
        reports(5, 9),
    )
    assert [sampler.take(item).canary.calls for item in sequence] == [0, 0, 10, 0, 1, 0, 3]


def test_only_a_callers_late_report_is_missing() -> None:
    sampler = Sampler()
    for _ in range(3):
        assert not sampler.is_complete(reports(1))
        sampler.take(reports(1))
    assert [sampler.is_complete(reports(1, age_s=age_s)) for age_s in (1, 20, 1000)] == [True, False, True]
