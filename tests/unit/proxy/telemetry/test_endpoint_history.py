"""One endpoint can regress while its neighbours work, and clients' own mistakes raise no alarm."""

import pytest

from proxy.message.head import RequestHead
from proxy.message.headers import Headers
from proxy.telemetry.request_history import RequestHistory


def request(line: str, number: int = 0, agent: bytes = b"app") -> RequestHead:
    method, target = line.format(number).encode().split()
    return RequestHead(method, target, Headers([(b"user-agent", agent)]))


def regresses(line: str, status: int, *, is_ingress: bool, agent: bytes = b"app", then: str = "") -> bool:
    """Let a request succeed, and then fail while another with the same method and first segment succeeds."""
    history = RequestHistory(is_ingress=is_ingress)
    neighbour = request(f"{line.split()[0]} /{line.split('/')[1]}/other")
    for number in range(32):
        history.record_success("shop", request(line, number), 0.0)
    if then:
        history.record_success("shop", request(then), 0.0)
    results = []
    for second in range(1, 12):
        history.tick(second)
        history.record_success("shop", neighbour, second)
        results.append(history.record_failure("shop", request(line, second, agent), status, second))
    return any(results)


@pytest.mark.parametrize("is_ingress", [False, True])
@pytest.mark.parametrize(
    ("line", "status", "expected"),
    [
        ("GET /v1/users", 404, True),
        ("GET /v1/users/{}", 404, True),
        ("GET /v1/users/{}/cart", 403, True),
        ("POST /site/up", 413, True),
        ("PUT /site/files/7", 415, True),
        ("GET /v1/users/42", 404, False),
        ("GET /v1/users/alice", 404, False),
        ("GET /v1/user?id=7", 404, False),
        *(("POST /v1/users", status, False) for status in (400, 401, 409, 422, 429)),
    ],
)
def test_which_failures_of_an_endpoint_count(line: str, status: int, expected: bool, is_ingress: bool) -> None:
    assert regresses(line, status, is_ingress=is_ingress) == expected


def test_a_scanner_is_not_the_client_that_succeeded() -> None:
    assert not regresses("POST /site/login", 403, is_ingress=True, agent=b"scanner")


def test_a_deleted_object_is_expected_to_be_missing() -> None:
    assert not regresses("GET /v1/banner", 404, is_ingress=False, then="DELETE /v1/banner")


def test_a_success_beyond_the_sample_ends_an_endpoint_s_run() -> None:
    history, head = RequestHistory(is_ingress=False), request("GET /v1/users")
    for second in range(200):  # no tick, so the sample is soon full
        history.record_success("shop", head, second)
        assert second < 40 or not history.record_failure("shop", head, 404, second)
