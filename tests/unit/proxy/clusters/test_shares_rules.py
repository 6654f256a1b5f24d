"""The balancer's rules at their exact thresholds. Tests of whole fleets tolerate small errors in them."""

import math

import pytest

from proxy.clusters import call_stats as c
from proxy.clusters import shares as s
from proxy.clusters.failure_budget import ALLOWED_RATE, BUDGET, USUAL_RATE_MARGIN, FailureBudget
from proxy.clusters.shares import Reference, Shares, Standing


def instance(latency_s=0.1, errors=0.0, samples=16.0, *, served=1.0, at_once=0.0, variance=0.0, **fields):
    item = Standing()
    stats = item.stats
    for average, value in ((stats.level, c.level_of(latency_s)), (stats.errors, errors), (stats.served, served)):
        average.value = value
        average.samples = samples
    stats.last_level = stats.level.value
    stats.at_once.value = at_once
    stats.variance.value = variance
    for name, value in fields.items():
        setattr(item, name, value)
    return item


def compared(*near, far=(), now=0.0):
    shares = Shares()
    shares.update(list(near), list(far), now)
    return shares


def test_an_instance_takes_its_share_of_the_turns():
    item = instance(share=0.25)
    assert [item.takes_turn() for _ in range(8)] == [False, False, False, True] * 2
    assert Standing().takes_turn()


def test_only_a_2xx_is_served_and_an_error_is_counted_twice():
    for status, served in ((200, 1), (299, 1), (300, 0)):
        item = Standing()
        Shares().record_response(item, status, is_error=False, failed=False)
        assert (item.stats.was_served, item.stats.served.value, item.stats.errors.value) == (served, served, 0)
        assert item.stats.usual_errors.value == 0
    item = Standing()
    Shares().record_no_response(item)
    assert (item.stats.errors.value, item.stats.usual_errors.value, item.stats.served.samples) == (1, 1, 0)


def test_an_unanswered_connection_is_an_error_unless_later_ones_were_answered():
    shares = Shares()
    item = Standing()
    shares.record_move(Standing(), item)
    for _ in range(2):
        shares.record_connection(item)
    assert (item.is_tcp, item.stats.unconfirmed, item.charged_calls) == (True, 2, s.CHARGED_CALLS - 2)
    item.stats.record_latency(10.0, 10.1)
    for started in (1.0, 10.0):
        shares.record_unanswered_connection(item, started)
    assert (item.stats.errors.value, item.stats.usual_errors.value) == (0.5, 0.5)
    shares.update([item], [], 0.0)
    assert shares.share_min == (1 / BUDGET) ** 2


def with_first_errors(rate, samples):
    item = instance()
    item.stats.first_errors.value = rate
    item.stats.first_errors.samples = samples
    return item


@pytest.mark.parametrize(
    ("own", "others", "is_error"),
    [
        ((1.0, 50), [], False),
        ((1.0, 50), [(1.0, 50)], False),
        ((0.7, 50), [(0.5, 50)], False),
        ((0.8, 50), [(0.5, 50)], True),
        ((0.1, 50), [(0.0, 50)], False),
        ((0.2, 50), [(0.0, 50)], True),
        ((0.0, 50), [(1.0, 50)], False),
        ((1.0, 50), [(0.0, 0)], False),  # the other is new
        ((0.9, 50), [(0.0, 1), (0.9, 50)], False),
        ((1.0, 50), [(0.0, 2)], True),
        ((1.0, 50), [(0.0, 0), (0.0, 1), (1.0, 50), (0.0, 50)], True),
        ((0.0, 0), [(0.0, 50)], False),  # it is new itself
        ((1.0, 1), [(0.0, 50)], True),
    ],
)
def test_a_first_5xx_is_an_error_only_where_they_are_far_more_frequent(own, others, is_error):
    item = with_first_errors(*own)
    shares = compared(item, *(with_first_errors(*other) for other in others))
    shares.record_first_status(item, 503, 0.0)
    assert (item.stats.errors.value > 0, item.stats.was_served) == (is_error, False)


def test_first_statuses_are_forgotten_so_that_an_instance_can_recover():
    item, other = with_first_errors(1.0, 50), with_first_errors(0.5, 50)
    shares = compared(item, other)
    shares.record_first_status(item, 499, 0.0)
    shares.update([item, other], [], 5 * c.FADE_S)
    for status in (200, 500) * 5:
        shares.record_first_status(item, status, 0.0)
        shares.record_first_status(other, status, 0.0)
    assert (item.stats.errors.value, other.stats.errors.value) == (0, 0)


def test_an_instance_is_broken_if_it_fails_most_calls_by_more_than_a_standard_error():
    cases = {(0.62, 16): False, (0.63, 16): True, (0.85, 0.5): False, (0.86, 0.5): True, (0.5, 1e9): False}
    for (errors, samples), is_broken in cases.items():
        item = instance(errors=errors, samples=samples)
        item.assess(0.0)
        assert item.is_broken == is_broken, (errors, samples)


def test_the_reference_is_the_lower_median_of_those_with_evidence():
    for count, expected in ((1, 1), (2, 1), (3, 2), (4, 2), (5, 3)):
        group = [instance(n / 10, n / 10, samples=2, variance=n * n) for n in range(count, 0, -1)]
        reference = Reference(group)
        assert (reference.error_rate, reference.level) == (expected / 10, c.level_of(expected / 10))
        assert reference.deviation == expected
    thin = Reference([instance(errors=0.5, samples=0.5)])
    assert (thin.error_rate, thin.error_variance, thin.level) == (0.25, 0.25, math.inf)
    assert Reference([instance(samples=1)]).level == math.inf
    assert Reference([instance(samples=4)]).error_variance == pytest.approx(0.1 * 0.9)


def test_an_excess_is_what_chance_cannot_explain():
    reference = Reference([instance(samples=4)])
    assert reference.excess_errors(instance(errors=0.5, samples=9)) == pytest.approx(0.5 - 3 * 0.1 - 1 / 9)
    assert reference.excess_errors(instance(errors=0.4, samples=9)) == 0
    assert Reference([]).excess_errors(instance(errors=1.0)) == 0
    ratio = c.level_of(1.0) - c.level_of(0.1)
    assert reference.excess_level(instance(1.0, samples=5)) == pytest.approx(ratio - s.SLOW_LEVEL - 3 * 0.2 / 2)
    assert reference.excess_level(instance(1.0, samples=2)) > 0
    for item in (instance(1.0, samples=1), instance(1.0, is_tcp=True), instance(0.22)):
        assert reference.excess_level(item) == 0


def test_a_slow_instance_responds_sooner_than_one_with_a_long_enough_queue():
    slow = instance(0.24)  # 2.5 times the level's latency
    quick = instance(0.09)
    cases = {(0, 1): False, (0, 2): True, (2, 6): False, (2, 7): True}
    assert {loads: slow.would_respond_sooner(loads[0], quick, loads[1]) for loads in cases} == cases
    assert not instance(is_silent=True).would_respond_sooner(0, quick, 99)
    assert not instance(error_share=0.9).would_respond_sooner(0, quick, 99)


def test_an_instance_that_serves_little_responds_at_once_or_hangs_is_not_credible():
    def is_credible(item, unconfirmed=0.0, usual_s=0.1):
        item.stats.unconfirmed = unconfirmed
        compared(instance(usual_s), instance(usual_s), item)
        return item.is_credible

    assert [is_credible(instance(served=served)) for served in (0.39, 0.4)] == [False, True]
    assert [is_credible(instance(served=0.0, samples=samples)) for samples in (0.5, 0.0)] == [False, True]
    assert [is_credible(instance(0.001, at_once=rate)) for rate in (0.71, s.AT_ONCE_RATE)] == [False, True]
    assert [is_credible(instance(at, at_once=1.0), usual_s=0.01) for at in (0.0049, 0.0051)] == [False, True]
    assert [is_credible(instance(), unconfirmed) for unconfirmed in (8.1, 8.0)] == [False, True]


def test_a_share_falls_exponentially_down_to_its_minimum():
    group = [instance(), instance(), instance(), instance(0.3), instance(errors=0.3), instance(60.0)]
    shares = compared(*group)
    reference = Reference(group[:1])
    slow = math.exp(-s.LATENCY_PENALTY * reference.excess_level(group[3]))
    failing = math.exp(-s.ERROR_PENALTY * reference.excess_errors(group[4]))
    assert [item.share for item in group] == pytest.approx([1, 1, 1, slow, failing, s.SHARE_MIN])
    assert [item.is_typical for item in group] == [True] * 3 + [False] * 3
    assert (shares.can_move_calls, shares.spill, shares.due_at) == (True, 0, pytest.approx(0.206))
    assert shares.explain(group) == [
        *("", "", ""),
        "it responds in 300 ms, against a median of 100 ms, so it gets fewer calls",
        "30% of them fail, against a median of 0%, so it gets fewer calls",
        "it responds in 60000 ms, against a median of 100 ms, so it gets fewer calls",
    ]
    shares.update(group, [], 0.0, moves_calls=False)
    assert [item.share for item in group] == [1] * 6
    assert shares.explain(group)[3].endswith("but it keeps its turns")


def test_calls_spill_while_most_nearby_instances_are_worse_and_then_fade():
    for worse, spill in ((1, 0.0), (2, 0.25)):
        near = [instance(5.0 if number < worse else 0.1) for number in range(worse + 1)]
        shares = compared(*near, far=[instance()], now=0.25)
        assert shares.spill == spill
    shares.update([instance()], [instance()], 0.25 + s.SPILL_FADE_S)
    assert shares.spill == pytest.approx(0.25 / math.e)
    assert compared(instance(5.0), far=[instance()], now=2.0).spill == 1


def test_failures_use_up_the_budget_and_calls_repay_it():
    budget = FailureBudget()
    budget.usual_rate = 0.1
    for _ in range(9):
        budget.record_failure()
    assert budget.used == 1
    budget.record_move(1.0)
    budget.record_move(0.05)
    budget.record_call()
    budget.excuse_usual_errors()
    assert budget.used * BUDGET == pytest.approx(BUDGET + 1 - 0.9 - ALLOWED_RATE - USUAL_RATE_MARGIN * 0.1 - 0.1)


@pytest.mark.parametrize(("usual_s", "silent_after_s"), [(0.1, c.SILENCE_S_MIN), (2.0, 2 * c.SILENCE_LATENCIES)])
def test_an_instance_is_silent_once_three_requests_have_waited_unusually_long(usual_s, silent_after_s):
    stats = instance(usual_s).stats
    for now in (1.0, 2.0):
        stats.request_started(now)
    assert not stats.is_silent(100.0)
    for now in (3.0, 3.5):
        stats.request_started(now)
    assert [stats.is_silent(3 + silent_after_s + margin_s) for margin_s in (-0.01, 0.01)] == [False, True]
    stats.record_latency(3.0, 3.0 + usual_s)
    assert not stats.is_silent(100.0)


def test_overtaken_requests_stop_counting_as_load_after_two_periods():
    stats = c.CallStats()
    loads = []
    for now in (1.0, 2.0, 3.0):
        stats.request_started(now)
        stats.record_latency(now, now)
        stats.age_load(now + 0.1)
        loads.append(stats.load)
    stats.request_started(3.1)
    for started in (1.0, 3.0, 3.1):
        stats.request_ended(started)
        loads.append(stats.load)
    assert loads == [1, 1, 1, 2, 1, 0]
    stats.record_latency(4.0, 4.0)
    stats.age_load(4.0)
    assert stats.load == 0
