"""The cases that the search has found, and some fixed seeds."""

import multiprocessing
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import replace

import pytest

from tests.simulation.fleet import clock
from tests.simulation.fleet.cases import NO_RESPONSE, QUEUE, App, Case, Fleet, Host, Rollout, generate
from tests.simulation.fleet.properties import HARM, MISSED_SLOW
from tests.simulation.fleet.scoreboard import Scoreboard
from tests.simulation.fleet.search import check, check_harm, check_situation, shrink, source
from tests.simulation.fleet.situations import SITUATIONS

FOUND: dict[str, Case] = {
    "a quick redirect": Fleet((App(), App(fault="wrong", status=302)), rate=20, disturbance_s=15),
    "a database that is starting": Fleet((App(30), App(fault="wrong", status=200)), rate=10, is_tcp=True),
    **{
        f"an HTTP app behind tcp that responds with {status} at once, after both were quick": Fleet(
            (App(0.003, fault="slow", degree=300), App(0.003, fault="wrong", status=status)),
            rate=10,
            is_tcp=True,
            shows_statuses=True,
            warm_s=5,
            disturbance_s=30,
        )
        for status in (404, 500)
    },
    **{
        f"an HTTP app behind tcp that responds with 503 at once, beside {others} with {status}": Fleet(
            (*[App(0.001, fault="slow", degree=400)] * others, App(0.001, fault="wrong", status=503)),
            rate=6,
            is_tcp=True,
            shows_statuses=True,
            healthy_status=status,
            warm_s=warm_s,
        )
        for others, status, warm_s in ((1, 302, 20), (2, 401, 0), (7, 302, 20))
    },
    "a distant instance whose capacity is needed": Fleet(
        (App(0.3, workers=8), App(0.3, 0.6, workers=8)), rate=34, is_regular=True, when_full=500
    ),
    "a slow minority whose capacity is needed": Fleet(
        (App(0.3, workers=8), App(0.3, workers=8), App(0.3, 0.9, workers=8)), rate=60, is_regular=True, when_full=429
    ),
    "a surge while the other instance hangs": Fleet(
        (App(0.75, fault="hung"), App(0.75, 0.25, workers=15)),
        rate=23,
        spread=0.2,
        when_full=500,
        timeout_s=8,
        surge_s=1,
    ),
    "a surge while the other instance redirects": Fleet(
        (App(0.012, workers=1), App(fault="wrong", status=302)),
        rate=52,
        spread=1,
        when_full=500,
        disturbance_s=15,
        surge_s=0.64,
    ),
    "a surge at the start, with two wrong instances": Fleet(
        (
            *[App(0.15, workers=2)] * 2,
            App(0.15, 0.24, 2),
            App(fault="wrong", status=200),
            App(fault="wrong", status=404),
        ),
        rate=23,
        callers=4,
        spread=0.5,
        disturbance_s=22,
        surge_s=2,
    ),
    "moved calls that collide with regular ones": Fleet(
        (*[App(0.035, workers=1)] * 4, App(0.035, workers=1, fault="failing", degree=0.13, status=NO_RESPONSE)),
        rate=25,
        is_tcp=True,
        spread=0.2,
        warm_s=6,
        disturbance_s=20,
    ),
    "connections that fail at once and succeed late": Fleet(
        (App(14), App(14), App(fault="wrong", status=200)), rate=22, is_tcp=True, errors=0.21, disturbance_s=23
    ),
    "hung connections that end long after the recovery": Fleet(
        (App(7, fault="hung"), App(7)), rate=4, is_tcp=True, timeout_s=71, disturbance_s=40, recovers=True
    ),
    "a recovered instance whose capacity is needed": Fleet(
        (App(0.035, workers=3), App(0.035, workers=5, fault="hung")),
        rate=64,
        is_tcp=True,
        timeout_s=3,
        disturbance_s=15,
        recovers=True,
    ),
    "a short fault, and callers that rarely try the instance again": Fleet(
        (App(0.013, workers=2, fault="hung"), App(0.013, workers=2)),
        rate=91,
        callers=4,
        is_tcp=True,
        spread=1,
        timeout_s=8,
        warm_s=2,
        disturbance_s=15,
        recovers=True,
    ),
    "connections that move to a hung instance before any client gives up": Fleet(
        (App(fault="hung"), App(0.019, workers=2), App(0.019, workers=1)),
        rate=70,
        callers=3,
        is_tcp=True,
        is_regular=True,
        when_full=NO_RESPONSE,
        timeout_s=40,
    ),
    "a moved call that displaces the next three": Fleet(
        (*[App(0.47, workers=1)] * 3, App(fault="hung")),
        rate=6.9,
        is_regular=True,
        when_full=429,
        timeout_s=28,
        warm_s=22,
        disturbance_s=72,
    ),
    "turns that jump whenever an ejection begins or ends": Fleet(
        (App(fault="starting"), *[App(3, workers=1)] * 11), rate=2.5, is_regular=True, disturbance_s=200
    ),
    "calls that move to a failing instance before it is suspected": Fleet(
        (App(0.029), App(0.029, 0.06, fault="failing", degree=0.46), App(0.029, 0.38)),
        rate=40,
        callers=10,
        warm_s=4,
        disturbance_s=15,
    ),
    "wrong instances that respond first": Fleet(
        (*[App(fault="wrong", status=200), App(0.43)] * 2, App(0.43, 2)), rate=77, callers=4, disturbance_s=10
    ),
    "a queue at the only instance that does the work": Fleet(
        (App(0.37, workers=19), App(fault="wrong", status=200)),
        rate=27,
        spread=1,
        when_full=QUEUE,
        timeout_s=23,
        disturbance_s=19,
        surge_s=1.6,
    ),
    "an outage while the other instance rejects connections": Fleet(
        (App(0.44), App(fault="wrong", status=200)), rate=41, is_tcp=True, warm_s=4, disturbance_s=15, outage_s=4.9
    ),
    "an instance that goes wrong while many callers trust it": Fleet(
        (App(0.78), App(0.78, fault="wrong", status=404)), rate=32, callers=10, spread=0.5, warm_s=5, disturbance_s=16
    ),
    "a database that is starting, and takes its time to say so": Fleet(
        (App(30), App(distance_s=0.03, fault="wrong", status=200)), rate=10, is_tcp=True
    ),
    "a pause that starts a storm of handshakes": Host(callers=3, instances=2, rate=20),
    "first handshakes that outlast the connect timeout": Host(
        callers=3, instances=2, rate=8, utilization=0.6, handshake_calls=24, pause_s=5
    ),
    "a gRPC canary that is unimplemented": Rollout(rate=20, is_grpc=True, fault="failing", status=12),
    "a good canary that starts slowly": Rollout(rate=60, cold_s=30),
}
KNOWN_LOSSES: dict[str, Fleet] = {
    "a restarted instance whose capacity is needed": Fleet(
        (App(2.4, workers=27, fault="starting"), App(2.4, workers=20), App(2.4, workers=25)),
        rate=26,
        is_tcp=True,
        spread=0.5,
        when_full=NO_RESPONSE,
        disturbance_s=17,
        recovers=True,
    ),
    "moved connections that are rejected with a message": Fleet(
        (App(0.23, workers=3, fault="failing", degree=0.28, status=NO_RESPONSE), *[App(0.23, workers=2)] * 2),
        rate=18,
        is_tcp=True,
        is_regular=True,
        spread=0.5,
    ),
    "rejections that hide among the usual errors": Fleet(
        (App(0.011, 0.21, workers=1), App(0.011, workers=1)), rate=22, spread=0.5, when_full=429, errors=0.11
    ),
}
"""These are harmed, as the limits in ``docs/design/load-balancing.md`` describe."""
KNOWN_HARM_MAX = {
    "a restarted instance whose capacity is needed": 0.05,
    "moved connections that are rejected with a message": 0.13,
    "rejections that hide among the usual errors": 0.055,
}
DISGUISED = Fleet((App(0.5), App(distance_s=0.1, fault="wrong", status=200)), rate=6, disturbance_s=10)


@pytest.fixture(scope="module")
def simulator() -> Iterator[Executor]:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), clock.install) as executor:
        yield executor


@pytest.mark.parametrize("name", FOUND)
def test_a_case_that_was_found(simulator: Executor, name: str) -> None:
    assert simulator.submit(check_harm, FOUND[name]).result() is None


@pytest.mark.parametrize("name", KNOWN_LOSSES)
def test_a_known_loss_does_not_grow(simulator: Executor, name: str) -> None:
    violation = simulator.submit(check_harm, KNOWN_LOSSES[name]).result()
    assert violation is not None, "move it to FOUND"
    assert violation.value < KNOWN_HARM_MAX[name]


@pytest.mark.parametrize("name", SITUATIONS)
def test_an_ordinary_situation_is_as_good_as_with_the_better_plain_policy(simulator: Executor, name: str) -> None:
    assert simulator.submit(check_situation, SITUATIONS[name], 1).result() is None


@pytest.mark.parametrize("seed", range(20))
def test_a_fixed_seed(simulator: Executor, seed: int) -> None:
    assert simulator.submit(check_harm, generate(seed), seed).result() is None, source(generate(seed))


def test_harm_is_found_and_shrunk(simulator: Executor) -> None:
    """This case is a documented limit: the wrong instance takes its time, and so looks like a fast one."""
    case = replace(DISGUISED, is_idempotent=True)
    violation = simulator.submit(check, case).result()
    assert violation is not None
    assert violation.limit == HARM
    small, _ = simulator.submit(shrink, case, violation, 0).result()
    assert small == DISGUISED


def test_the_search_fails_if_more_than_one_percent_of_the_fleets_are_harmed() -> None:
    scoreboard = Scoreboard()
    for seed in range(100):
        scoreboard.add(seed, {(HARM, ""): 0.03 if seed == 7 else 0.02, (MISSED_SLOW, ""): 0.5})
    assert scoreboard.passes
    assert "Harmed: 1 fleets (1.00%); worst: 3.0 points (seed 7)" in scoreboard.lines()
    scoreboard.add(100, {(HARM, ""): 0.03})
    assert not scoreboard.passes
