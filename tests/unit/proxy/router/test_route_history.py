"""An application's 4xx is attributed to a route change only if the change broke requests that succeeded."""

from __future__ import annotations

import pytest

from proxy.message.head import RequestView
from proxy.message.headers import headers_of
from proxy.router.route_history import SAMPLES_MAX, RouteHistory
from proxy.router.route_index import RouteIndex
from raftstate.model.observations import REGRESSION_S
from raftstate.model.plan import Backend, GatewayRoute, GatewayRule, Match, Route


def route(prefix: str, service: str, host: str = "*") -> GatewayRoute:
    return GatewayRoute(
        (host,), (GatewayRule((Match(path_prefix=prefix),), Route(Match(), ""), (Backend(service),)),)
    )


def get(path: str) -> RequestView:
    return RequestView(b"GET", path.encode(), headers_of([(b"host", b"shop.example")]))


def history_after(changed: dict[str, GatewayRoute]) -> RouteHistory:
    """Return the history of a listener whose working route ``api`` is replaced by these routes at time 10."""
    index, others = RouteIndex(), {"rest": route("/", "shop"), "v2": route("/api/v2", "v2")}
    history = RouteHistory(index.find)
    history.update(others | {"api": route("/api", "api")}, 0)
    history.record_success("api", get("/api/1"), 1)
    history.update(others | changed, 10)
    index.update(others | changed)
    return history


@pytest.mark.parametrize(
    "changed",
    [
        {},
        {"api": route("/apii", "api")},
        {"api": route("/api", "api", "shpo.example")},
        {"api": route("/api", "shop")},
    ],
    ids=["deleted", "path", "hostname", "service"],
)
def test_a_request_that_reaches_another_service_names_its_former_route(changed: dict[str, GatewayRoute]) -> None:
    history = history_after(changed)
    history.record_success("shop", get("/"), 11)
    history.record_success("v2", get("/api/v2/1"), 11)
    history.record_success("api", get("/api/in-flight"), 9)
    assert history.changed_route_for(get("/api/2"), 12) == "api"
    assert history.changed_route_for(get("/api/2"), 10 + REGRESSION_S) == ""


@pytest.mark.parametrize("path", ["/wp-login.php", "/api/v2/missing"])
def test_a_request_that_the_route_never_served_is_not_attributed(path: str) -> None:
    assert history_after({}).changed_route_for(get(path), 12) == ""


def test_a_renamed_route_raises_nothing() -> None:
    assert history_after({"renamed": route("/api", "api")}).changed_route_for(get("/api/missing"), 12) == ""


@pytest.mark.parametrize("changed", [{}, {"api": route("/api", "shop")}, {"new": route("/api", "shop")}])
def test_a_move_whose_requests_succeed_raises_nothing(changed: dict[str, GatewayRoute]) -> None:
    history = history_after(changed)
    history.record_success("shop", get("/api/1"), 11)
    assert history.changed_route_for(get("/api/missing"), 12) == ""


def test_more_successes_are_sampled_only_while_requests_fail() -> None:
    history = history_after({})
    history.changed_route_for(get("/api/missing"), 12)
    for wants_more in (True, False):
        history.resume_sampling()
        assert [history.record_success("shop", get("/"), 13) for _ in range(SAMPLES_MAX)][-1] == wants_more
