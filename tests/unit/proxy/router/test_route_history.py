"""A client error is attributed to a route change only if the change broke requests that succeeded."""

import pytest

from proxy.message.head import RequestView
from proxy.message.headers import headers_of
from proxy.router.route_history import SAMPLES_MAX, RouteHistory
from proxy.router.route_index import RouteIndex
from raftstate.model.proxy.observations import REGRESSION_S
from raftstate.model.proxy.plan import Backend, GatewayRoute, GatewayRule, Match, Plan, Route, Target

API = ("http-route", "api")


def route(prefix: str, *services: str, host: str = "*", grpc_web: bool = False) -> GatewayRoute:
    action = Route(Match(), "", grpc_web=grpc_web)
    return GatewayRoute((host,), (GatewayRule((Match(path_prefix=prefix),), action, tuple(map(Backend, services))),))


def plan(routes: dict[str, GatewayRoute], grpc: str = "") -> Plan:
    """Return a plan in which ``rpc`` and the service ``grpc`` have the protocol grpc."""
    names = ("api", "shop", "v2", "rpc")
    targets = {name: Target(name, name, protocol="grpc" if name in ("rpc", grpc) else "http") for name in names}
    return Plan("edge", targets=targets, http_routes=routes)


def get(path: str, content_type: bytes = b"text/plain") -> RequestView:
    return RequestView(b"GET", path.encode(), headers_of([(b"host", b"shop"), (b"content-type", content_type)]))


class Listener:
    """A history whose plan changes once a second."""

    def __init__(self, api: GatewayRoute) -> None:
        self._index, self.now = RouteIndex(), 0
        self.history = RouteHistory(self._index.find)
        self.change(api)

    def change(self, api: GatewayRoute, grpc: str = "") -> None:
        self.now += 1
        routes = {"api": api, "rest": route("/", "rpc")}
        self.history.update(plan(routes, grpc), self.now)
        self._index.update(routes)

    def succeed(self, service: str, request: RequestView) -> None:
        self.history.record_success(service, request, self.now)

    def fail(self, service: str, request: RequestView) -> tuple[str, ...]:
        return self.history.changed_entry_for(service, request, self.now)


def history_after(changed: dict[str, GatewayRoute]) -> RouteHistory:
    """Return the history of a listener whose working route ``api`` is replaced by these routes at time 10."""
    index, others = RouteIndex(), {"rest": route("/", "shop"), "v2": route("/api/v2", "v2")}
    history = RouteHistory(index.find)
    history.update(plan(others | {"api": route("/api", "api")}), 0)
    history.record_success("api", get("/api/1"), 1)
    history.update(plan(others | changed), 10)
    index.update(others | changed)
    return history


@pytest.mark.parametrize(
    "changed",
    [
        {},
        {"api": route("/apii", "api")},
        {"api": route("/api", "api", host="shpo.example")},
        {"api": route("/api", "shop")},
    ],
    ids=["deleted", "path", "hostname", "service"],
)
def test_a_request_that_reaches_another_service_names_its_former_route(changed: dict[str, GatewayRoute]) -> None:
    history = history_after(changed)
    history.record_success("shop", get("/"), 11)
    history.record_success("v2", get("/api/v2/1"), 11)
    history.record_success("api", get("/api/in-flight"), 9)
    assert history.changed_entry_for("shop", get("/api/2"), 12) == API
    assert history.changed_entry_for("shop", get("/api/2"), 10 + REGRESSION_S) == ()


@pytest.mark.parametrize("path", ["/wp-login.php", "/api/v2/missing"])
def test_a_request_that_the_route_never_served_is_not_attributed(path: str) -> None:
    assert history_after({}).changed_entry_for("shop", get(path), 12) == ()


def test_a_renamed_route_raises_nothing() -> None:
    history = history_after({"renamed": route("/api", "api")})
    assert history.changed_entry_for("shop", get("/api/missing"), 12) == ()


@pytest.mark.parametrize("changed", [{}, {"api": route("/api", "shop")}, {"new": route("/api", "shop")}])
def test_a_move_whose_requests_succeed_raises_nothing(changed: dict[str, GatewayRoute]) -> None:
    history = history_after(changed)
    history.record_success("shop", get("/api/1"), 11)
    assert history.changed_entry_for("shop", get("/api/missing"), 12) == ()


def test_more_successes_are_sampled_only_while_requests_fail() -> None:
    history = history_after({})
    history.changed_entry_for("shop", get("/api/missing"), 12)
    for wants_more in (True, False):
        history.resume_sampling()
        assert [history.record_success("shop", get("/"), 13) for _ in range(SAMPLES_MAX)][-1] == wants_more


def test_a_change_of_protocol_is_attributed_until_it_is_reverted() -> None:
    listener = Listener(route("/api", "api"))
    listener.succeed("api", get("/api/a"))
    for _ in range(12):
        listener.change(route("/api", "api"), grpc="api")
        listener.succeed("api", get("/api/Call", b"application/grpc"))
        assert listener.fail("api", get("/api/b")) == ("service-defaults", "api")
        listener.change(route("/api", "api"))
        assert listener.fail("api", get("/api/missing")) == ()


@pytest.mark.parametrize("services", [("rpc",), ("api", "rpc")])
def test_requests_that_move_to_a_grpc_service_are_attributed(services: tuple[str, ...]) -> None:
    listener = Listener(route("/api", "api"))
    listener.succeed("api", get("/api/a"))
    listener.change(route("/api", *services))
    listener.succeed("api", get("/api/b"))
    listener.succeed("rpc", get("/api/Call", b"application/grpc"))
    assert listener.fail("rpc", get("/api/c")) == API


def test_removing_grpc_web_is_attributed_only_for_its_clients() -> None:
    listener, web = Listener(route("/api", "rpc")), get("/api/Call", b"application/grpc-web+proto")
    for grpc_web in (True, False):
        listener.succeed("rpc", get("/api/Call", b"application/grpc"))
        listener.change(route("/api", "rpc", grpc_web=grpc_web))
        if grpc_web:
            listener.succeed("rpc", web)
    assert listener.fail("rpc", get("/api/Call")) == ()
    listener.succeed("rpc", get("/api/Call", b"application/grpc"))
    assert listener.fail("rpc", web) == API


def test_scanners_that_reach_a_grpc_service_beside_a_changed_route_raise_nothing() -> None:
    listener = Listener(route("/api/users", "api"))
    listener.succeed("api", get("/api/users"))
    listener.change(route("/api/users", "shop"))
    assert listener.fail("rpc", get("/api/.env")) == ()
