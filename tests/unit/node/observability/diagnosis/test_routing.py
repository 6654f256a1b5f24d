"""A remedy starts with a routing entry only if that entry can explain the failure."""

from typing import Any

import pytest

from node.observability.diagnosis.findings import Reason
from node.observability.diagnosis.routing import Routing
from raftstate.model.proxy.observations import INGRESS, FailureStreak

RULE = {"Match": {"HTTP": {"PathPrefix": "/old/"}}, "Destination": {"PrefixRewrite": "/items/"}}
ENTRIES: dict[tuple[str, str], Any] = {
    ("service-router", "api"): {"Routes": [RULE]},
    ("service-defaults", "orders"): {"Protocol": "http"},
    ("tcp-route", "redis"): {"Parents": [{"Name": "edge"}], "Services": [{"Name": "orders"}]},
}


@pytest.mark.parametrize(
    ("cause", "origin", "status", "path", "is_suspect"),
    [
        ("errors", "app", 404, "/old/1", True),
        ("errors", "app", 404, "/cart", False),
        ("errors", "cut", 0, "/old/1", False),
        ("token", "denied", 401, "/old/1", False),
        ("unhealthy", "app-down", 503, "/old/1", False),
        ("revoked", "app-down", 503, "/old/1", False),
    ],
)
def test_when_a_router_is_suspected(cause: str, origin: str, status: int, path: str, is_suspect: bool) -> None:
    routing = Routing(ENTRIES, {})
    streak = FailureStreak("any", origin, status, "outbound", requests=(("GET", path),))
    _, remedy = routing.annotate(routing.path("web", ["api"], "api"), "api", Reason(cause, "fails", "fix"), [streak])
    assert ("service-router" in remedy) == is_suspect


@pytest.mark.parametrize("changed", [("tcp-route", "redis"), ("service-defaults", "orders")])
def test_a_protocol_mismatch_has_two_remedies(changed: tuple[str, str]) -> None:
    routing = Routing(ENTRIES, {changed: 1})
    streak, reason = FailureStreak("bad-request", "malformed", 400, "inbound"), Reason("protocol", "", "set Protocol")
    _, remedy = routing.annotate(routing.path("edge", [], "orders"), "orders", reason, [streak])
    assert (remedy.index("tcp-route redis") < remedy.index("set Protocol")) == (changed[0] == "tcp-route")


@pytest.mark.parametrize(
    ("protocol", "code", "is_conflict"),
    [("tcp", "upstream-failed", True), ("http", "upstream-failed", False), ("tcp", "server-error", False)],
)
def test_an_http_route_to_a_tcp_service_is_named(protocol: str, code: str, is_conflict: bool) -> None:
    route = {"Parents": [{"Name": "edge"}], "Rules": [{"Services": [{"Name": "rpc"}]}]}
    routing = Routing({("service-defaults", "rpc"): {"Protocol": protocol}, ("http-route", "calls"): route}, {})
    streak = FailureStreak(code, "app-down", 502, INGRESS, requests=(("POST", "/t.Echo/Say"),))
    text, remedy = routing.annotate(routing.path("edge", [], "rpc"), "rpc", Reason("failures", "", ""), [streak])
    assert ("The protocol of rpc is tcp, so http-route calls" in text) == is_conflict
    assert ("replace http-route calls with a tcp-route" in remedy) == is_conflict
