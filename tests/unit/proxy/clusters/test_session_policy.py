"""The bounds on the handshakes that a proxy starts of its own accord."""

import random

import pytest

from proxy.clusters.session_policy import (
    BACKOFF_S,
    DISTANT_SESSIONS,
    GATEWAY_BACKOFF_S,
    GATEWAY_BURST,
    SESSIONS_MAX,
    SPREAD_BURST,
    SPREAD_INTERVAL_S,
    HandshakeBudget,
    SessionPolicy,
)
from tests.support.sidecars.watchdog import Clock


def lossy(host: HandshakeBudget, clock: Clock) -> SessionPolicy:
    policy = SessionPolicy(host, clock)
    policy.record_path(is_distant=False, is_lossy=True, is_congested=False)
    return policy


@pytest.mark.parametrize("seed", range(20))
def test_the_endpoints_of_a_host_spread_within_one_budget(seed: int) -> None:
    rng = random.Random(seed)
    clock = Clock()
    host = HandshakeBudget(clock)
    policies = [lossy(host, clock) for _ in range(rng.randint(1, 20))]
    starts: list[float] = []
    for _ in range(300):
        clock.now += rng.choice((0.0, 0.001, 0.05, 0.3, rng.random() ** 8 * 20))
        if rng.choice(policies).try_spread(1, has_bulk=False, is_silent=False):
            starts.append(clock.now)
            assert not any(policy.try_spread(1, has_bulk=False, is_silent=False) for policy in policies)
            host.finish(succeeded=True)
    assert len(starts) > SPREAD_BURST
    for count in (SPREAD_BURST + 1, 2 * SPREAD_BURST):
        for first, last in zip(starts, starts[count - 1 :], strict=False):
            assert last - first >= (count - SPREAD_BURST) * SPREAD_INTERVAL_S - 1e-6


@pytest.mark.parametrize(
    ("succeeded", "durations_s", "round_trip_s", "backs_off"),
    [
        pytest.param(True, [0.01, 0.01], 0.001, False, id="near"),
        pytest.param(True, [0.5, 0.5], 0.15, False, id="distant"),
        pytest.param(True, [1.1], 0.04, False, id="lost-syn"),
        pytest.param(True, [1.1, 0.1, 1.1], 0.04, False, id="lost-syns"),
        pytest.param(True, [0.5, 0.5], 0.001, True, id="busy"),
        pytest.param(True, [0.5, 0.5, 0.5], 0.001, True, id="still-busy"),
        pytest.param(True, [0.5, 0.5, 0.01, 0.5], 0.001, False, id="recovered"),
        pytest.param(False, [0.01], 0.001, True, id="failed"),
    ],
)
def test_a_busy_host_is_left_alone(
    succeeded: bool, durations_s: list[float], round_trip_s: float, backs_off: bool
) -> None:
    clock = Clock()
    host = HandshakeBudget(clock)
    for took_s in durations_s:
        clock.now += BACKOFF_S + 0.1
        assert host.try_start()
        clock.now += took_s
        if succeeded:
            host.record(took_s, round_trip_s)
        host.finish(succeeded=succeeded)
    clock.now += BACKOFF_S - 0.1
    assert host.try_start() != backs_off
    clock.now += 0.2
    assert host.try_start() == backs_off


@pytest.mark.parametrize(
    ("is_lossy", "has_bulk", "limit"),
    [(False, False, DISTANT_SESSIONS), (False, True, SESSIONS_MAX), (True, False, SESSIONS_MAX)],
)
def test_the_number_of_sessions_depends_on_the_evidence(is_lossy: bool, has_bulk: bool, limit: int) -> None:
    clock = Clock()
    policy = SessionPolicy(HandshakeBudget(clock), clock)
    assert not policy.try_spread(1, has_bulk=has_bulk, is_silent=False)
    policy.record_path(is_distant=True, is_lossy=is_lossy, is_congested=False)
    assert not policy.try_spread(limit, has_bulk=has_bulk, is_silent=False)
    assert policy.try_spread(limit - 1, has_bulk=has_bulk, is_silent=False)


@pytest.mark.parametrize(
    ("through_gateways", "expected"), [(False, 60 / BACKOFF_S), (True, GATEWAY_BURST - 1 + 60 / GATEWAY_BACKOFF_S)]
)
def test_a_minute_of_silence_costs_few_handshakes(through_gateways: bool, expected: float) -> None:
    clock = Clock()
    policy = SessionPolicy(HandshakeBudget(clock), clock)
    handshakes = 0
    for step in range(600):
        clock.now = step / 10
        handshakes += policy.try_replace(through_gateways=through_gateways)
    assert handshakes == expected


def test_replacing_a_dead_connection_is_free() -> None:
    clock = Clock()
    policy = SessionPolicy(HandshakeBudget(clock), clock)
    for _ in range(10):
        assert policy.try_replace(through_gateways=False)
        assert not policy.try_replace(through_gateways=False)
        policy.refund_replacement(through_gateways=False)
