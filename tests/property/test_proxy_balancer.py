"""The load balancer: instance selection, ejection and readmission."""

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.clusters.balancer import Balancer
from proxy.clusters.balancer_options import LEAST_REQUEST, PEAK_EWMA, POLICIES, RANDOM, ROUND_ROBIN, BalancerOptions
from proxy.clusters.ejection import TIMEOUTS_TO_EJECT
from proxy.clusters.retry_budget import RetryBudget
from raftstate.model.proxy.sidecar import Endpoint


def endpoints(count: int, **fields: object) -> list[Endpoint]:
    return [Endpoint(f"n{i}", "127.0.0.1", 20000 + i, "s", f"s-{i}", **fields) for i in range(count)]  # type: ignore[arg-type]


def balancer(*instances: Endpoint, seed: int = 1, **options: object) -> Balancer:
    made = Balancer(random.Random(seed).random, BalancerOptions(**options))  # type: ignore[arg-type]
    made.update(instances)
    return made


def picks(made: Balancer, count: int, now: float = 0.0) -> Counter[str]:
    chosen = [made.pick(now) for _ in range(count)]
    return Counter(each.key.instance for each in chosen if each is not None)


@given(
    st.sampled_from(POLICIES),
    st.lists(st.tuples(st.booleans(), st.integers(0, 4), st.booleans()), max_size=6),
    st.sets(st.integers(0, 5)),
)
def test_pick_is_usable_or_there_is_none(policy: str, specs: list[tuple[bool, int, bool]], tried: set[int]) -> None:
    given_ = [
        Endpoint("n", "127.0.0.1", 20000 + i, "s", f"s-{i}", healthy=healthy, weight=weight)
        for i, (healthy, weight, _) in enumerate(specs)
    ]
    made = balancer(*given_, policy=policy)
    by_name = {instance.key.instance: instance for instance in made.instances.values()}
    for i, (_, _, failed) in enumerate(specs):
        if failed:
            made.failed(by_name[f"s-{i}"], 0.0)
    exclude = {by_name[f"s-{i}"].key for i in tried if i < len(specs)}
    sound = [i for i in by_name.values() if i.endpoint.healthy and i.endpoint.weight > 0]
    candidates = [i for i in (sound or by_name.values()) if i.key not in exclude]
    chosen = made.pick(0.5, exclude)
    assert (chosen is None) == (not candidates)
    if chosen is not None:
        assert chosen in candidates
        if any(i.ejected_until <= 0.5 for i in candidates):
            assert chosen.ejected_until <= 0.5


def test_least_request_sends_to_the_idle_one() -> None:
    made = balancer(*endpoints(2), policy=LEAST_REQUEST)
    busy, idle = made.instances.values()
    busy.active = 5
    assert picks(made, 50) == {idle.key.instance: 50}


def test_weights_are_respected() -> None:
    one, three = Endpoint("n", "h", 1, "s", "one", weight=1), Endpoint("n", "h", 2, "s", "three", weight=3)
    assert picks(balancer(one, three, policy=ROUND_ROBIN), 400) == {"one": 100, "three": 300}
    share = picks(balancer(one, three, policy=RANDOM), 4000)["three"] / 4000
    assert 0.7 < share < 0.8


def test_unhealthy_are_used_only_when_none_is_healthy() -> None:
    sick, well = Endpoint("n", "h", 1, "s", "sick", healthy=False), Endpoint("n", "h", 2, "s", "well")
    assert picks(balancer(sick, well), 20) == {"well": 20}
    assert picks(balancer(sick), 3) == {"sick": 3}


def test_panic_threshold_ignores_health() -> None:
    sick = [Endpoint("n", "h", i, "s", f"sick-{i}", healthy=False) for i in range(3)]
    well = Endpoint("n", "h", 9, "s", "well")
    assert len(picks(balancer(*sick, well, panic_threshold=0.5), 200)) == 4


def test_ejection_backs_off_and_ends_with_success() -> None:
    made = balancer(*endpoints(2))
    bad, good = made.instances.values()
    assert made.failed(bad, 0.0)
    assert picks(made, 10, now=0.9) == {good.key.instance: 10}
    assert bad.key.instance in picks(made, 50, now=1.1)
    assert made.failed(bad, 1.1)
    assert picks(made, 10, now=3.0) == {good.key.instance: 10}
    assert bad.key.instance in picks(made, 50, now=3.2)
    made.succeeded(bad)
    assert made.failed(bad, 4.0)
    assert bad.ejected_until == 5.0


def test_if_all_are_ejected_the_one_that_returns_first_is_picked() -> None:
    made = balancer(*endpoints(2))
    first, second = made.instances.values()
    made.failed(second, 0.0)
    made.failed(first, 0.5)
    assert made.pick(0.6) is second
    assert made.pick(0.6, {second.key}) is first


def test_unanswered_requests_eject_only_after_a_period_without_responses() -> None:
    made = balancer(*endpoints(2), policy=LEAST_REQUEST)
    one, other = made.instances.values()
    for _ in range(3):
        assert not any(made.timed_out(one, 0.0) for _ in range(TIMEOUTS_TO_EJECT - 1))
        made.responded(one, 500, 0.0)  # it speaks
    assert [made.timed_out(one, 0.0) for _ in range(TIMEOUTS_TO_EJECT)][-1]
    assert set(picks(made, 50, now=0.5)) == {other.key.instance}
    assert len(picks(made, 50, now=1.5)) == 2
    judged = balancer(*endpoints(2), passive_health_check=True, failures_to_eject=2)
    bad = next(iter(judged.instances.values()))
    assert [judged.timed_out(bad, 0.0), judged.responded(bad, 500, 0.0)] == [False, True], "as an answer of 504"


def test_load_is_still_spread_when_all_are_ejected_for_errors() -> None:
    made = balancer(*endpoints(4), passive_health_check=True, base_ejection_s=30.0)
    for number, instance in enumerate(made.instances.values()):
        assert made.responded(instance, 500, number)
    assert min(picks(made, 400, now=5.0).values()) > 50, "they take connections, and may answer again"
    refusing = next(iter(made.instances.values()))
    made.refused(refusing, 5.0)
    assert refusing.key.instance not in picks(made, 100, now=5.5)


def test_panic_mode_ignores_ejections_but_not_denials() -> None:
    made = balancer(*endpoints(4), panic_threshold=0.5, base_ejection_s=30.0)
    first, second, third, fourth = made.instances.values()
    made.failed(first, 0.0)
    assert set(picks(made, 100, now=1.0)) == {one.key.instance for one in (second, third, fourth)}
    made.failed(second, 0.0)
    spread = picks(made, 400, now=1.0)
    assert len(spread) == 4, "half are out, so ejections are not believed"
    assert min(spread.values()) > 50
    assert made.pick(1.0, {first.key, third.key, fourth.key}) is second
    made.refused(third, 1.0)
    assert third.key.instance not in picks(made, 100, now=1.5)


def test_requests_in_flight_at_ejection_do_not_eject_the_instance_again() -> None:
    made = balancer(*endpoints(2), passive_health_check=True, failures_to_eject=3, base_ejection_s=10.0)
    bad = next(iter(made.instances.values()))
    assert [made.responded(bad, 500, 0.0) for _ in range(12)] == [False, False, True] + [False] * 9
    assert [made.responded(bad, 500, 20.0) for _ in range(3)] == [False, False, True]


def test_an_instance_that_denied_a_call_is_briefly_avoided() -> None:
    made = balancer(*endpoints(2))
    denied, other = made.instances.values()
    made.refused(denied, 0.0)
    assert picks(made, 10, now=0.5) == {other.key.instance: 10}
    assert len(picks(made, 50, now=1.5)) == 2


def test_an_update_keeps_existing_state_and_reports_removed_instances() -> None:
    made = balancer(*endpoints(3))
    kept = next(iter(made.instances.values()))
    kept.active = 7
    gone = made.update(endpoints(1))
    assert {instance.key.instance for instance in gone} == {"s-1", "s-2"}
    assert next(iter(made.instances.values())) is kept


def test_locality_is_a_preference() -> None:
    near, far = Endpoint("here", "h", 1, "s", "near", zone="a"), Endpoint("there", "h", 2, "s", "far", zone="b")
    made = balancer(near, far, prefer_node="here", prefer_zone="a")
    assert picks(made, 20) == {"near": 20}
    made.failed(made.instances[next(k for k in made.instances if k.instance == "near")], 0.0)
    assert picks(made, 20, now=0.5) == {"far": 20}


def test_retry_budget_bounds_retries() -> None:
    budget = RetryBudget(share=0.2, floor_per_s=0.0, max_tokens=10.0)
    assert sum(budget.try_acquire(1.0) for _ in range(100)) == 10
    for _ in range(50):
        budget.record_first_attempt()
    assert sum(budget.try_acquire(1.0) for _ in range(100)) in (9, 10)


def test_consecutive_5xx_eject_an_instance() -> None:
    made = balancer(
        *endpoints(4), passive_health_check=True, failures_to_eject=3, base_ejection_s=10.0, max_ejection_s=300.0
    )
    bad = next(iter(made.instances.values()))
    for status in (500, 503, 200, 500, 503):
        assert not made.responded(bad, status, 0.0)
        made.succeeded(bad)  # it goes on taking connections, which says nothing of its answers
    assert made.responded(bad, 502, 0.0)
    assert bad.key.instance not in picks(made, 200, now=9.9)
    assert bad.key.instance in picks(made, 200, now=10.0)
    for _ in range(2):
        made.responded(bad, 500, 10.0)
    assert made.responded(bad, 500, 10.0)
    assert bad.ejected_until == 30.0, "twice as long the second time"
    for _ in range(3):
        made.responded(bad, 500, 400.0)
    assert bad.ejected_until == 410.0, "it was well for so long that it begins anew"


@given(st.integers(1, 12), st.integers(0, 100))
def test_the_ejection_percentage_is_capped_but_always_allows_one(count: int, percent: int) -> None:
    made = balancer(
        *endpoints(count), passive_health_check=True, base_ejection_s=10.0, ejected_share_max=percent / 100
    )
    ejected = sum(made.responded(instance, 500, 0.0) for instance in made.instances.values())
    assert ejected >= 1
    assert ejected <= max(1, percent / 100 * count + 1)
    if percent == 100:
        assert ejected == count


def test_ejections_follow_the_enforcement_percentage_and_expire_at_intervals() -> None:
    made = balancer(*endpoints(1000), passive_health_check=True, enforced_share=0.3)
    enforced = sum(made.responded(instance, 500, 0.0) for instance in made.instances.values())
    assert 230 < enforced < 370
    made = balancer(*endpoints(2), passive_health_check=True, base_ejection_s=7.0, interval_s=10.0)
    one = next(iter(made.instances.values()))
    made.responded(one, 500, 1.0)
    assert one.ejected_until == 10.0


@pytest.mark.parametrize(("policy", "second_s"), [(PEAK_EWMA, 30.0), (ROUND_ROBIN, 60.0)])
def test_an_instance_that_returns_only_5xx_is_ejected_by_default(policy: str, second_s: float) -> None:
    made = balancer(*endpoints(2), policy=policy)
    bad, good = made.instances.values()
    for _ in range(2):  # one good answer among four bad ones is no reason
        for status in (500, 503, 500, 502, 200):
            assert not made.responded(bad, status, 0.0)
    assert [made.responded(bad, 503, 0.0) for _ in range(5)] == [False] * 4 + [True]
    made.succeeded(bad)  # a connection that it accepts shows nothing
    assert set(picks(made, 20, 29.0)) == {good.key.instance}
    assert len(picks(made, 500, 31.0)) == 2
    for _ in range(5):
        made.responded(bad, 500, 31.0)
    assert bad.ejected_until == 31.0 + second_s
    assert not any(made.responded(good, 500, 60.0) for _ in range(20)), "the other one stays"
    made.failed(good, 60.0)
    assert made.pick(60.5) is not None


def test_errors_that_most_instances_share_eject_nobody() -> None:
    made = balancer(*endpoints(3))
    assert not any(made.responded(instance, 503, 0.0) for _ in range(20) for instance in made.instances.values())


def test_the_default_policy_takes_idle_instances_in_turn() -> None:
    made = balancer(*endpoints(3))
    first, _, _ = made.instances.values()
    chosen = []
    for _ in range(30):
        chosen.append(made.pick(0.0))
        assert made.pick(0.0, {first.key}) is not first, "a retry, which takes nobody's turn"
    assert set(chosen) == set(made.instances.values())
    assert chosen == chosen[:3] * 10


@pytest.mark.parametrize("is_tcp", [False, True])
def test_a_busy_instance_passes_most_of_its_turns(is_tcp: bool) -> None:
    made = balancer(*endpoints(2))
    busy, _ = made.instances.values()
    busy.active = 1
    if is_tcp:
        made.shares.record_connection(busy.standing)
        busy.stats.waiting_connections = 1
    else:
        busy.stats.request_started(0.0)
    assert picks(made, 480)[busy.key.instance] == 240 / 16


@pytest.mark.parametrize(("own_status", "turns"), [(200, 240), (302, 240 / 16)])
def test_a_busy_instance_keeps_its_turns_if_only_the_other_has_just_redirected(own_status: int, turns: float) -> None:
    made = balancer(*endpoints(2))
    busy, idle = made.instances.values()
    made.pick(0.0)
    made.responded(busy, own_status, 0.0)
    made.responded(idle, 302, 0.0)
    busy.active = 1
    busy.stats.request_started(0.0)
    assert picks(made, 480)[busy.key.instance] == turns


@pytest.mark.parametrize("weights", [(1, 1, 1), (1, 1, 2)])
def test_callers_start_their_turns_at_different_instances(weights: tuple[int, ...]) -> None:
    instances = [Endpoint("n", "h", at, "s", f"s-{at}", weight=weight) for at, weight in enumerate(weights)]
    first_picks = sum((picks(balancer(*instances, seed=seed), 1) for seed in range(300)), Counter())
    shares = [first_picks[f"s-{at}"] / 300 for at in range(3)]
    assert shares == pytest.approx([weight / sum(weights) for weight in weights], abs=0.1)


def test_a_single_instance_is_used_despite_errors() -> None:
    made = balancer(*endpoints(1))
    (only,) = made.instances.values()
    for _ in range(20):
        made.responded(only, 500, 0.0)
    assert made.pick(1.0) is only
