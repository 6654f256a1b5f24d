"""A run of 4xx responses is a regression only if such requests used to succeed, and it cannot be chance."""

import random

import pytest

from proxy.message.head import RequestHead
from proxy.message.headers import Headers
from proxy.telemetry.request_history import SAMPLES_MAX, RequestHistory
from raftstate.model.proxy.observations import REGRESSION_S


def request(target: str = "/cart/1", method: bytes = b"GET", token: bytes = b"") -> RequestHead:
    return RequestHead(method, target.encode(), Headers([(b"authorization", token)] if token else []))


def after_successes(good: RequestHead, *, is_ingress: bool) -> RequestHistory:
    history = RequestHistory(is_ingress=is_ingress)
    for _ in range(32):
        history.record_success("shop", good, 0.0)
    return history


def regresses(history: RequestHistory, bad: RequestHead, status: int, start: float = 1.0) -> bool:
    """Fail a request once a second, eight times."""
    return [history.record_failure("shop", bad, status, start + second) for second in range(8)][-1]


@pytest.mark.parametrize(
    ("good", "bad", "status", "in_mesh", "at_gateway"),
    [
        (request(), request(), 403, True, True),
        (request(), request(), 401, True, True),
        (request(), request("/cart/.env"), 404, True, False),
        (request(), request("/wp-login.php"), 404, False, False),
        (request(), request(), 429, True, False),
        (request(token=b"a"), request(), 401, False, False),
        (request(token=b"a"), request(token=b"a"), 401, True, False),
        (request(token=b"a"), request(token=b"forged"), 403, True, False),
        (request("/login", b"POST"), request("/login", b"POST"), 401, True, False),
    ],
)
def test_which_failures_count(
    good: RequestHead, bad: RequestHead, status: int, in_mesh: bool, at_gateway: bool
) -> None:
    assert regresses(after_successes(good, is_ingress=False), bad, status) == in_mesh
    assert regresses(after_successes(good, is_ingress=True), bad, status) == at_gateway


@pytest.mark.parametrize("miss_rate", [0.05, 0.5, 0.8, 0.97])
@pytest.mark.parametrize("per_s", [1, 200])
def test_ordinary_misses_are_never_a_sustained_regression(miss_rate: float, per_s: int) -> None:
    history, rng, head = RequestHistory(is_ingress=False), random.Random(1), request()
    is_sampling, run = True, 0
    for number in range(5000):
        now = number / per_s
        if number % per_s == 0:
            history.tick(now)
            is_sampling = True
        if rng.random() < miss_rate:
            run = run + 1 if history.record_failure("shop", head, 404, now) else 0
            is_sampling |= history.is_failing
            assert run < 3
        elif is_sampling:
            is_sampling = history.record_success("shop", head, now)


def test_restoring_a_route_is_no_regression_but_breaking_it_is() -> None:
    history = after_successes(request(), is_ingress=False)
    history.record_failure("shop", request("/missing"), 404, 0.0)
    for _ in range(32):
        history.record_success("wrong", request("/missing"), 0.0)
    assert not regresses(history, request("/missing"), 404)
    assert [history.record_failure("wrong", request(), 404, second) for second in range(8)][-1]


def test_no_success_is_missed_while_a_group_fails() -> None:
    history = after_successes(request(), is_ingress=False)
    history.record_failure("shop", request(), 404, 1.0)
    assert all(history.record_success("shop", request("/other"), 1.0) for _ in range(2 * SAMPLES_MAX))
    assert not history.record_success("shop", request(), 1.0)


def test_a_second_outage_is_recognized_as_quickly_as_the_first() -> None:
    history = after_successes(request(), is_ingress=False)
    assert all(regresses(history, request(), 403, start) for start in range(1, 80, 8))
    history.record_success("shop", request(), 90.0)
    assert regresses(history, request(), 403, 91.0)


def test_a_removed_path_is_forgotten_but_an_outage_is_not() -> None:
    history = after_successes(request(), is_ingress=True)
    assert regresses(history, request(), 404)
    assert regresses(history, request(), 404, 2 * REGRESSION_S)
    history.record_success("shop", request("/other"), 3 * REGRESSION_S)
    assert not regresses(history, request(), 404, 3 * REGRESSION_S)
