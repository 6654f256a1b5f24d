"""Single picks and ejections, with scripted random numbers and exact times."""

from proxy.clusters.balancer import Balancer
from proxy.clusters.balancer_options import LEAST_REQUEST, RANDOM, ROUND_ROBIN, BalancerOptions
from proxy.clusters.ejection import AVOID_S, TIMEOUTS_TO_EJECT, OutlierDetector
from proxy.clusters.instances import InstanceList
from proxy.clusters.policies import BUSY_PASSES_MAX, Policies
from proxy.clusters.shares import Shares
from raftstate.model.proxy.sidecar import Endpoint


class Fleet:
    """Instances that are known by their position."""

    def __init__(self, count, weights=(), **options):
        self.options = BalancerOptions(**options)
        self.instances = InstanceList(Balancer(self._draw, self.options))
        endpoints = [
            Endpoint("node", "10.0.0.1", 1000 + number, "api", str(number), weight)
            for number, weight in enumerate(weights or [1] * count)
        ]
        self.instances.update(endpoints, 0.0)
        self.all = self.instances.healthy
        self.shares = Shares()
        self.draws = []
        self.policies = Policies(self.instances, self.shares, self._draw)
        self.detector = OutlierDetector(self.instances, self.shares, self._draw)

    def _draw(self):
        return self.draws.pop(0) if self.draws else 0.0

    def load(self, *counts):
        for instance, count in zip(self.all, counts, strict=True):
            instance.active = count
            instance.stats.load = count

    def pick(self, *draws, now=0.0):
        self.draws = list(draws)
        return self.all.index(self.policies.pick(self.all, now, self.options, None))

    def turn(self, *draws, is_retry=False):
        self.draws = list(draws)
        return self.all.index(self.policies.pick_in_turn(self.all, self.all, 0.0, self.options, is_retry=is_retry))

    def available(self, now):
        return [self.all.index(instance) for instance in self.detector.available(self.all, now, self.options)]

    def respond(self, number, count, now=0.0, *, is_error=True):
        return [self.detector.responded(self.all[number], now, self.options, is_error=is_error) for _ in range(count)]


def test_least_request_compares_as_many_different_instances_as_configured():
    two = Fleet(3, policy=LEAST_REQUEST)
    two.load(2, 1, 0)
    assert [two.pick(0.0, 0.49), two.pick(0.0, 0.5), two.pick(0.5, 0.49), two.pick(0.5, 0.5)] == [1, 2, 1, 2]
    two.load(0, 0, 0)
    assert two.pick(0.5, 0.0) == 1
    three = Fleet(4, policy=LEAST_REQUEST, choice_count=3)
    three.load(3, 2, 1, 0)
    assert three.pick() == 2


def test_weights_divide_the_draws_the_turns_and_the_load():
    assert [Fleet(2, (1, 3), policy=RANDOM).pick(draw) for draw in (0.24, 0.25)] == [0, 1]
    in_turn = Fleet(2, (1, 3), policy=ROUND_ROBIN)
    assert [in_turn.pick() for _ in range(8)] == [1, 0, 1, 1] * 2
    by_load = Fleet(2, (1, 3), policy=LEAST_REQUEST)
    by_load.load(1, 2)
    assert by_load.pick() == 1


def test_turns_start_at_a_random_place_and_a_retry_uses_none():
    fleet = Fleet(3)
    assert [fleet.turn(0.5), fleet.turn(0.5, is_retry=True), fleet.turn(), fleet.turn()] == [2, 1, 0, 1]


def test_a_passed_turn_goes_to_a_typical_instance_which_is_charged_for_it():
    fleet = Fleet(3)
    fleet.all[1].standing.share = 0.5
    for instance in fleet.all[:2]:
        instance.standing.is_typical = False
    assert [fleet.turn() for _ in range(6)] == [2, 2, 0, 1, 2, 0]
    assert [bool(instance.standing.charged_calls) for instance in fleet.all] == [False, False, True]


def test_a_busy_instance_passes_only_a_few_turns_in_a_row():
    fleet = Fleet(2)
    fleet.load(0, 1)
    own_turns = [fleet.turn() for _ in range(4 * (BUSY_PASSES_MAX + 1))][::2]
    assert own_turns == ([0] * BUSY_PASSES_MAX + [1]) * 2
    fleet.load(1, 1)
    assert [fleet.turn(), fleet.turn()] == [1, 0]


def test_affinity_lasts_until_there_has_been_no_call_for_its_time():
    fleet = Fleet(2, affinity_s=10)
    assert [fleet.pick(0.9), fleet.pick(now=9.0), fleet.pick(now=18.0), fleet.pick(now=28.0)] == [1, 1, 1, 0]


def test_ejections_double_or_grow_linearly_up_to_their_limit():
    for is_passive, expected_s in ((False, [3, 6, 12, 20]), (True, [3, 6, 9, 12])):
        fleet = Fleet(2, base_ejection_s=3.0, max_ejection_s=20.0, passive_health_check=is_passive)
        instance = fleet.all[0]
        for length_s in expected_s:
            now = instance.ejected_until
            assert fleet.detector.failed(instance, now, fleet.options)
            assert not fleet.detector.failed(instance, now, fleet.options)
            assert (fleet.available(now + length_s - 0.1), fleet.available(now + length_s)) == ([1], [0, 1])
            assert fleet.detector.degraded_until == now + length_s
        fleet.detector.succeeded(instance, fleet.options)
        assert fleet.detector.failed(instance, 100.0, fleet.options)
        assert instance.ejected_until == 103


def test_only_consecutive_timeouts_or_errors_eject():
    fleet = Fleet(3)

    def time_out(count):
        return [fleet.detector.timed_out(fleet.all[0], 0.0, fleet.options) for _ in range(count)]

    assert not any(time_out(TIMEOUTS_TO_EJECT - 1) + fleet.respond(0, 4) + fleet.respond(0, 1, is_error=False))
    assert time_out(TIMEOUTS_TO_EJECT) == [False] * (TIMEOUTS_TO_EJECT - 1) + [True]
    assert fleet.respond(0, 6, now=5.0) == [False] * 4 + [True, False]
    fleet.detector.succeeded(fleet.all[0], fleet.options)
    assert (fleet.available(34.9), fleet.available(35.0)) == ([1, 2], [0, 1, 2])


def test_ejections_for_errors_end_when_most_of_the_rest_fail_too():
    fleet = Fleet(3)
    assert fleet.respond(0, 5)[-1]
    assert not any(fleet.respond(1, 2) + fleet.respond(2, 1))
    assert fleet.available(0.0) == [1, 2]
    assert not any(fleet.respond(2, 1))
    assert fleet.available(0.0) == [0, 1, 2]


def test_limits_and_the_panic_threshold_keep_instances_in_use():
    def ejected(**options):
        fleet = Fleet(4, **options)
        fleet.draws = [0.4, 0.5, 0.5, 0.4]
        results = [fleet.detector.failed(instance, 0.0, fleet.options) for instance in fleet.all]
        return results, fleet.available(0.0)

    assert ejected(ejected_share_max=0.5) == ejected(ejected_share_max=0.3) == ([True, True, False, False], [2, 3])
    assert ejected(ejected_share_max=0.0) == ([True, False, False, False], [1, 2, 3])
    assert ejected(enforced_share=0.5) == ([True, False, False, True], [1, 2])
    assert ejected(ejected_share_max=0.5, panic_threshold=0.5)[1] == [0, 1, 2, 3]
    assert (ejected()[1], ejected(passive_health_check=True)[1]) == ([0], [0, 1, 2, 3])


def test_an_instance_that_has_rejected_a_call_is_avoided_briefly():
    fleet = Fleet(2)
    fleet.detector.refused(fleet.all[0], 5.0)
    assert fleet.detector.degraded_until == 5 + AVOID_S
    assert (fleet.available(5.0), fleet.available(5 + AVOID_S)) == ([1], [0, 1])
    fleet.detector.succeeded(fleet.all[0], fleet.options)
    assert fleet.available(5.0) == [0, 1]
