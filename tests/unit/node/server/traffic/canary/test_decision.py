"""When a rollout advances, waits, pauses and rolls back."""

from math import comb
from typing import Any

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from node.observability.traffic.breakdown import NodeCounts, SubsetReports
from node.server.traffic.canary import comparison
from node.server.traffic.canary.decision import with_state
from node.server.traffic.canary.sampling import Sampler
from raftstate.model.levels import level_required_by_value
from raftstate.model.rows.canary import DEFAULT_THRESHOLDS, Canary, Margin, Sample
from raftstate.model.values.outcomes import Outcomes
from tests.support.traffic.canary import outcomes
from tests.support.traffic.canary_states import GOOD, IDLE, LONG, NEW, RUNNING, after

SLOW = Sample(GOOD.stable, outcomes(20, latency_ms=900))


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
    ("bad", "reason", "within_s"),
    [
        (outcomes(20, 4), "failed", 12),
        (outcomes(20, client_errors=20), "4xx", 12),
        (outcomes(20, client_errors=4), "4xx", 16),
        (outcomes(20, latency_ms=60), "latency", 72),
    ],
)
def test_a_regression_rolls_back_however_late_it_begins(
    bad: Outcomes, reason: str, within_s: int, good_s: int
) -> None:
    canary = after(after(LONG, good_s, GOOD), within_s, Sample(GOOD.stable, bad))
    assert (canary.state, canary.weight) == ("rolled-back", 0)
    assert reason in canary.reason


def test_client_errors_that_both_versions_have_pass() -> None:
    sample = Sample(outcomes(380, client_errors=190), outcomes(20, client_errors=10))
    assert after(RUNNING, 60, sample).state == "promoted"


def with_thresholds(canary: Canary, **fields: Any) -> Canary:
    thresholds = replace(DEFAULT_THRESHOLDS, **fields)
    return replace(canary, schedule=replace(canary.schedule, thresholds=thresholds))


@pytest.mark.parametrize(
    ("bad", "field", "margin"),
    [
        (outcomes(20, 1), "error_rate", Margin(1.5, 0.1)),
        (outcomes(20, client_errors=4), "client_error_rate", Margin(1.2, 0.3)),
        (outcomes(20, latency_ms=60), "p50_ms", Margin(4, 10)),
        (outcomes(17).plus(outcomes(3, latency_ms=900)), "p95_ms", Margin(3, 1000)),
    ],
)
def test_each_margin_can_be_raised(bad: Outcomes, field: str, margin: Margin) -> None:
    sample = Sample(GOOD.stable, bad)
    assert after(RUNNING, 200, sample).state == "rolled-back"
    assert after(with_thresholds(RUNNING, **{field: margin}), 200, sample).state == "promoted"


@pytest.mark.parametrize("good_s", [0, 10, 30])
@pytest.mark.parametrize("slow_s", [2, 10, 20, 44])
def test_one_slow_period_within_the_warm_up_only_holds_the_step(good_s: int, slow_s: int) -> None:
    canary = after(after(RUNNING, good_s, GOOD), slow_s, SLOW)
    assert canary.state == "running"
    assert after(canary, 200, GOOD).state == "promoted"


def test_a_slow_canary_stays_at_its_step_and_says_why() -> None:
    canary = after(RUNNING, 44, SLOW)
    assert canary.weight == 5
    assert "(40 of 100 calls, 11s of its warm-up left)" in canary.progress.waits_for
    idle = after(canary, 60, IDLE)
    assert after(idle, 600, IDLE) == idle


def test_slow_periods_add_up_within_a_step() -> None:
    canary = LONG
    for _ in range(4):
        canary = after(after(canary, 30, SLOW), 40, GOOD)
    assert canary.state == "rolled-back"


@pytest.mark.parametrize("slow_s", [10, 30])
def test_pauses_give_a_slow_canary_no_more_warm_up(slow_s: int) -> None:
    canary = LONG
    for _ in range(70 // slow_s + 1):
        canary = after(after(canary, slow_s, SLOW), 2, IDLE, stable_instances=0)
        assert canary.state in ("paused", "rolled-back")
        canary = after(canary, 2, SLOW)
    assert canary.state == "rolled-back"
    assert "latency" in canary.reason


def test_each_step_has_its_own_warm_up() -> None:
    canary = after(RUNNING, 44, SLOW)
    while canary.is_active and canary.step == 1:
        canary = after(canary, 2, GOOD)
    assert after(after(canary, 44, SLOW), 200, GOOD).state == "promoted"


def test_the_warm_up_excuses_no_errors() -> None:
    assert "failed" in after(after(RUNNING, 14, SLOW), 6, Sample(GOOD.stable, outcomes(20, 10, 900))).reason


def test_a_rollout_from_before_level_6_has_no_warm_up_and_stores_none() -> None:
    older = replace(RUNNING, schedule=replace(RUNNING.schedule, thresholds=UNSET))
    states = [after(older, seconds, SLOW) for seconds in range(0, 14, 2)]
    assert (states[0].state, states[-1].state) == ("running", "rolled-back")
    assert {level_required_by_value(state).level for state in states} == {0}


def test_a_certain_but_small_difference_passes() -> None:
    assert after(RUNNING, 60, Sample(outcomes(9000), outcomes(9000, 40, 25))).state == "promoted"


def test_an_uncertain_regression_holds_the_step() -> None:
    canary = after(after(RUNNING, 2, Sample(outcomes(100), outcomes(100, 8))), 60, IDLE)
    assert canary.weight == 5
    assert "to rule out chance: 8 of 100" in canary.progress.waits_for


def test_a_slow_tail_rolls_back_but_a_cold_start_does_not() -> None:
    cold = after(RUNNING, 2, SLOW)
    assert after(cold, 100, GOOD).state == "promoted"
    slow_tail = Sample(GOOD.stable, outcomes(17).plus(outcomes(3, latency_ms=900)))
    assert "p95 latency" in after(RUNNING, 150, slow_tail).reason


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
