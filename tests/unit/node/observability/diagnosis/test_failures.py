"""``lictor why`` blames a request only for the failures that concern it."""

from node.observability.diagnosis.rules.streaks import concerns
from proxy.message.head import RequestHead
from proxy.message.headers import Headers
from proxy.message.local_reply import APP, DENIED
from proxy.telemetry.failures import FailureLog
from raftstate.model.proxy.observations import APP_REGRESSION, OUTBOUND, FailureStreak


def streak(status: int, *lines: str, origin: str = APP) -> FailureStreak:
    log = FailureLog()
    for line in lines:
        method, target = line.encode().split()
        log.add(APP_REGRESSION, origin, "", 1, 0.0, status, head=RequestHead(method, target, Headers([])))
    return next(log.streaks(1, 0.0, OUTBOUND, "web", "api"))


def test_a_rejection_concerns_only_its_method_and_endpoint() -> None:
    failing = streak(413, "POST /site/up/1", "PUT /site/photo")
    assert concerns(failing, "POST", "/site/up/2?a=b")
    assert concerns(failing, "PUT", "/site/photo")
    assert not concerns(failing, "GET", "/site/up/1")
    assert not concerns(failing, "POST", "/site/form")


def test_a_grpc_status_concerns_its_method_whatever_the_http_method() -> None:
    failing = streak(200, "POST /kv.KV/Get")
    assert concerns(failing, "GET", "/kv.KV/Get")
    assert not concerns(failing, "POST", "/kv.KV/List")


def test_a_failing_preflight_does_not_concern_other_methods() -> None:
    failing = streak(403, "OPTIONS /cart", origin=DENIED)
    assert concerns(failing, "OPTIONS", "/cart")
    assert not concerns(failing, "GET", "/cart")


def test_many_failing_endpoints_are_compared_by_their_first_segment() -> None:
    failing = streak(404, "GET /old", *(f"GET /v1/{name}" for name in "abcdefghijkl"))
    for item in (failing, streak(404, *(f"GET /v1/{name}" for name in "mnopqrtu")).merge(failing)):
        assert concerns(item, "GET", "/v1/a")
        assert concerns(item, "GET", "/old")
        assert not concerns(item, "GET", "/new")
