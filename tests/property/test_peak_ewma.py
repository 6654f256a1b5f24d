"""The default policy avoids bad instances, and does no harm where there are none."""

import pytest

from tests.support.traffic.balanced import App, Traffic

pytestmark = pytest.mark.parametrize("seed", range(3))


def warm(count, seed, rate=50, callers=1, **app):
    traffic = Traffic([App(**app) for _ in range(count)], seed, callers)
    traffic.run(rate, 10)
    return traffic


@pytest.mark.parametrize(
    ("count", "broken", "error_rate", "status"),
    [(5, 2, 1, 500), (5, 4, 1, 500), (2, 1, 1, 503), (5, 2, 0.3, 500)],
)
def test_failing_instances_are_avoided(seed, count, broken, error_rate, status):
    traffic = warm(count, seed, latency_s=0.2)
    for app in traffic.apps[:broken]:
        app.error_rate = error_rate
        app.error_status = status
    traffic.run(50, 15)
    assert traffic.run(50, 60).failed < 0.025


@pytest.mark.parametrize("status", [302, 404, 429])
def test_a_quick_response_neither_earns_nor_costs_calls(seed, status):
    traffic = warm(4, seed, latency_s=0.005)
    quick, slow, _, _ = traffic.apps
    quick.error_rate = 1
    quick.error_status = status
    slow.latency_s = 0.5
    traffic.run(50, 10)
    assert traffic.run(50, 20).to(quick) == pytest.approx(0.25, abs=0.01)


def test_a_slow_instance_is_avoided_although_all_instances_fail_some_calls(seed):
    traffic = Traffic([App(error_rate=0.03) for _ in range(5)], seed)
    traffic.run(50, 20)
    traffic.apps[0].latency_s = 0.5
    assert traffic.run(50, 60).to(traffic.apps[0]) < 0.12


@pytest.mark.parametrize(("usual_s", "slow_s"), [(0.001, 0.1), (0.02, 0.2), (0.5, 5)])
@pytest.mark.parametrize("rate", [15, 100])
def test_a_slow_instance_is_avoided(seed, usual_s, slow_s, rate):
    traffic = warm(5, seed, rate, latency_s=usual_s)
    traffic.apps[0].latency_s = slow_s
    traffic.run(rate, 15)
    assert traffic.run(rate, 60).to(traffic.apps[0]) < 0.025


@pytest.mark.parametrize("fault", [{"latency_s": 1.0}, {"error_rate": 1.0}, {"error_rate": 0.4}])
def test_a_recovered_instance_regains_its_share_without_a_stampede(seed, fault):
    traffic = Traffic([App(**fault), App(), App(), App(), App()], seed)
    traffic.run(50, 20)
    traffic.apps[0] = App()
    shares = [traffic.run(50, 5).to(traffic.apps[0]) for _ in range(12)]
    assert max(shares) < 0.3
    assert shares[-1] > 0.13


def test_a_new_instance_gets_only_its_share_although_the_others_hold_long_polls(seed):
    traffic = warm(2, seed)
    traffic.run(100, 1, lambda: 600)
    traffic.run(50, 3)
    traffic.add(App())
    assert traffic.run(100, 5).to(traffic.apps[2]) == pytest.approx(1 / 3, abs=0.06)


@pytest.mark.parametrize(("fraction", "extra_s"), [(0.01, 20), (0.3, 20), (0.8, 3), (0.3, 0.2), (0.7, 0.2)])
def test_slow_requests_do_not_count_against_their_instance(seed, fraction, extra_s):
    traffic = Traffic([App(0.002) for _ in range(4)], seed)
    periods = [traffic.run(50, 10, lambda: extra_s * (traffic.chance.random() < fraction)) for _ in range(6)]
    for calls in periods[1:]:  # until the first of them returns, several in a row look like a hang
        assert min(map(calls.to, traffic.apps)) > 0.1


def test_a_slow_instance_is_found_among_long_polls(seed):
    traffic = Traffic([App(1.0), App(), App(), App(), App()], seed)
    calls = traffic.run(100, 60, lambda: 10 * (traffic.chance.random() < 0.05))
    assert calls.to(traffic.apps[0]) < 0.02


@pytest.mark.parametrize(("error_rate", "status"), [(0.05, 500), (0.5, 404), (1, 500)])
def test_errors_that_all_instances_share_move_no_calls(seed, error_rate, status):
    traffic = warm(5, seed, error_rate=error_rate, error_status=status)
    assert min(map(traffic.run(50, 30).to, traffic.apps)) > 0.13


@pytest.mark.parametrize("latency_s", [0.001, 0.5])
def test_weights_hold(seed, latency_s):
    traffic = Traffic([App(latency_s, weight=weight) for weight in (1, 3, 6)], seed)
    assert list(map(traffic.run(100, 20).to, traffic.apps)) == pytest.approx([0.1, 0.3, 0.6], abs=0.04)


@pytest.mark.parametrize("count", [2, 5])
@pytest.mark.parametrize("policy", ["peak_ewma", "least_request", "round_robin"])
def test_an_overload_ends_with_its_cause(seed, count, policy):
    traffic = Traffic([App(1.0, workers=10, queues=False) for _ in range(count)], seed, policy=policy)
    traffic.run(5 * count, 2)
    traffic.run(150 * count, 0.2)
    traffic.now += 2
    assert traffic.run(7 * count, 20).failed < 0.02


def test_a_slow_instance_is_used_while_the_fast_ones_are_full(seed):
    traffic = Traffic([App(0.6), *(App(0.1, workers=5, queues=False) for _ in range(2))], seed)
    assert traffic.run(100, 40).failed < 0.015


@pytest.mark.parametrize("count", [2, 5])
def test_an_instance_that_hangs_gets_few_calls(seed, count):
    traffic = warm(count, seed)
    traffic.apps[0].latency_s = 10_000
    traffic.run(50, 2)
    assert traffic.run(50, 60).to(traffic.apps[0]) < 0.01


def test_many_callers_do_not_oscillate(seed):
    """Three instances can only just carry the load."""
    traffic = warm(4, seed, rate=300, callers=30, latency_s=0.04, workers=4)
    traffic.apps[0].latency_s = 0.4
    traffic.run(300, 3)
    traffic.apps[0].latency_s = 0.04
    traffic.run(300, 50)
    for _ in range(5):
        calls = traffic.run(300, 2)
        assert max(map(calls.to, traffic.apps)) < 0.37
        assert calls.slower_than(0.3) < 0.01


@pytest.mark.parametrize("queues", [True, False])
@pytest.mark.parametrize("calm_s", [0.2, 20])
def test_a_saturated_zone_spills_over_until_the_load_falls(seed, queues, calm_s):
    apps = [App(0.2, workers=2, queues=queues, zone=zone) for zone in "abbcc"]
    traffic = Traffic(apps, seed, prefer_zone="a")
    assert traffic.run(5, calm_s).to(apps[0]) == 1
    calls = traffic.run(28, 30)
    direct = Traffic([App(0.2, workers=2, queues=queues) for _ in apps], seed, policy="random").run(28, 30)
    assert calls.failed <= direct.failed
    assert calls.slower_than(2) < 0.1
    assert traffic.run(28, 30).slower_than(2) < 0.01
    traffic.run(5, 120)
    assert traffic.run(5, 20).to(apps[0]) > 0.95


def test_an_unused_zone_replaces_a_failing_one(seed):
    traffic = Traffic([App(zone="a"), App(zone="b")], seed, prefer_zone="a")
    traffic.run(50, 5)
    traffic.apps[0].error_rate = 1
    assert traffic.run(50, 10).failed < 0.02


def test_a_busy_zone_keeps_its_calls(seed):
    apps = [App(0.3, zone=zone) for zone in "aabb"]
    traffic = Traffic(apps, seed, prefer_zone="a")
    assert traffic.run(100, 30, lambda: traffic.chance.expovariate(5)).to(*apps[:2]) > 0.98
