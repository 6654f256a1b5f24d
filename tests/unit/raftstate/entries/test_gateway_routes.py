"""Gateway routes: how a listener's requests are routed."""

from typing import Any

import pytest

from raftstate.entries import BadEntry, check_entry, check_new_entry
from raftstate.entries.gateway_routes import common_hosts, covers
from raftstate.model.proxy.plan import GatewayRule, Plan
from tests.support.gateways.ingress import listener_plan
from tests.support.gateways.route_entries import services
from tests.support.gateways.routing import routing, take

GATEWAY = {
    "Listeners": [{"Name": "web", "Port": 8443, "Protocol": "http"}, {"Name": "db", "Port": 5432, "Protocol": "tcp"}]
}
PARENTS = [{"Kind": "api-gateway", "Name": "edge", "SectionName": "web"}]


def plan_of(listener: str, entries: dict[tuple[str, str], dict[str, Any]]) -> Plan:
    return listener_plan({("api-gateway", "edge"): GATEWAY, **entries}, listener)


def rules_of(plan: Plan) -> tuple[GatewayRule, ...]:
    (route,) = plan.http_routes.values()
    return route.rules


def shares_of(rule: GatewayRule) -> dict[str, float]:
    return {backend.service: backend.weight for backend in rule.backends}


def rule(path: str, *names: str, match: str = "prefix", **more: Any) -> dict[str, Any]:
    shares = [{"Name": name, "Weight": 1} for name in names]
    return {"Matches": [{"Path": {"Match": match, "Value": path}, **more}], "Services": shares}


def test_the_most_specific_match_comes_first_whatever_the_order_of_the_entries() -> None:
    a = {"Parents": PARENTS, "Rules": [rule("/", "site"), rule("/api/v2", "new"), rule("/api", "old")]}
    b = {
        "Parents": PARENTS,
        "Hostnames": ["shop.example"],
        "Rules": [rule("/", "shop"), rule("/x", "x", match="exact")],
    }
    plan = plan_of("web", {("http-route", "a"): a, ("http-route", "b"): b})
    table = routing(plan)
    assert [take(table, path, "shop.example").service for path in ("/x", "/api/v2")] == ["x", "shop"]
    assert [take(table, path).service for path in ("/api/v2", "/api", "/x")] == ["new", "old", "site"]


def test_weights_become_shares_and_keep_their_filters() -> None:
    route = {
        "Parents": PARENTS,
        "Rules": [
            {
                "Services": [{"Name": "one", "Weight": 3}, {"Name": "two", "Weight": 1}],
                "Filters": {
                    "Headers": [{"Set": {"x-a": "1"}}, {"Remove": ["x-b"]}],
                    "URLRewrite": {"Path": "/v2"},
                    "TimeoutFilter": {"RequestTimeout": "3s"},
                    "RetryFilter": {"NumRetries": 2, "RetryOnConnectFailure": True},
                },
            }
        ],
    }
    plan = plan_of("web", {("http-route", "a"): route})
    (only,) = rules_of(plan)
    first = only.action
    assert shares_of(only) == {"one": 75.0, "two": 25.0}
    assert (first.prefix_rewrite, first.request_timeout_s, first.num_retries) == ("/v2", 3.0, 2)
    assert (first.request_headers.set, first.request_headers.remove) == ({"x-a": "1"}, ("x-b",))


def test_a_jwt_is_required_by_the_listener_or_the_route() -> None:
    def asked(**policies: str) -> list[str]:
        listener = {"Name": "web", "Port": 80} | {
            name: {"JWT": {"Providers": [{"Name": provider}]}} for name, provider in policies.items()
        }
        own = {**rule("/own", "site"), "Filters": {"JWT": {"Providers": [{"Name": "of-route"}]}}}
        away = {"Matches": rule("/away")["Matches"], "Filters": {"RequestRedirect": {"Scheme": "https"}}}
        route = {"Parents": PARENTS, "Rules": [own, away, rule("/", "site")]}
        gateway = check_new_entry("api-gateway", "edge", {"Listeners": [listener]})
        plan = plan_of("web", {("api-gateway", "edge"): gateway, ("http-route", "a"): route})
        jwts = [plan.jwt if one.listener_jwt else one.action.jwt for one in rules_of(plan)]
        return [jwt.providers[0].name if jwt is not None else "" for jwt in jwts]

    assert asked() == ["of-route", "", ""]
    assert asked(Default="all") == ["of-route", "", "all"]
    assert asked(Default="all", Override="each") == ["each", "", "each"]
    policy = {"JWT": {"Providers": [{"Name": "okta"}]}}
    listeners = [{"Name": "db", "Port": 5432, "Protocol": "tcp", "Default": policy}]
    with pytest.raises(BadEntry, match="connections carry no JWT"):
        check_new_entry("api-gateway", "edge", {"Listeners": listeners})


def test_empty_fields_from_go_clients_are_treated_as_unset() -> None:
    match = {"Path": {"Match": "", "Value": ""}, "Method": "", "Headers": None, "Query": None}
    empty = {"Headers": None, "URLRewrite": None, "RetryFilter": None, "TimeoutFilter": None, "JWT": None}
    route = {"Parents": PARENTS, "Rules": [{"Matches": [match], "Filters": empty, "Services": [{"Name": "site"}]}]}
    plan = plan_of("web", {("http-route", "a"): check_new_entry("http-route", "a", {**route, "Hostnames": None})})
    (only,) = rules_of(plan)
    assert (only.matches[0].path_prefix, shares_of(only)) == ("/", {"site": 100.0})


def test_a_missing_weight_means_1_and_weight_0_means_no_traffic() -> None:
    shares = [{"Name": "one", "Weight": 3}, {"Name": "two"}, {"Name": "none", "Weight": 0}]
    plan = plan_of("web", {("http-route", "a"): {"Parents": PARENTS, "Rules": [{"Services": shares}]}})
    assert shares_of(rules_of(plan)[0]) == {"one": 75.0, "two": 25.0}


def test_a_rules_only_service_may_rewrite_the_path_itself() -> None:
    own = {"Name": "site", "Filters": {"URLRewrite": {"Path": "/own"}}}
    route = {"Parents": PARENTS, "Rules": [{"Services": [own], "Filters": {"URLRewrite": {"Path": "/all"}}}]}
    plan = plan_of("web", {("http-route", "a"): check_new_entry("http-route", "a", route)})
    assert rules_of(plan)[0].action.prefix_rewrite == "/own"


def test_a_route_without_a_destination_does_not_affect_others() -> None:
    circle = {("service-resolver", "loop"): {"Redirect": {"Service": "pool"}},
              ("service-resolver", "pool"): {"Redirect": {"Service": "loop"}}}  # fmt: skip
    route = {"Parents": PARENTS, "Rules": [rule("/loop", "loop"), rule("/", "site")]}
    plan = plan_of("web", {**circle, ("http-route", "a"): route})
    assert [take(routing(plan), path).service for path in ("/loop", "/")] == ["", "site"]


def test_a_rule_without_services_has_no_destination_unless_it_redirects() -> None:
    elsewhere = {"RequestRedirect": {"Scheme": "https"}}
    rules = [{"Filters": elsewhere}, {"Matches": [{"Path": {"Match": "exact", "Value": "/x"}}]}]
    plan = plan_of("web", {("http-route", "a"): {"Parents": PARENTS, "Rules": rules}})
    assert [one.backends for one in rules_of(plan)] == [(), ()]
    assert [one.action.redirect and one.action.redirect.scheme for one in rules_of(plan)] == ["https", None]


@pytest.mark.parametrize(
    ("redirect", "field"),
    [
        ({}, "RequestRedirect"),
        ({"Scheme": "ftp"}, "Scheme"),
        ({"Hostname": "*.example"}, "Hostname"),
        ({"Port": 70000}, "Port"),
        ({"Scheme": "https", "StatusCode": 200}, "StatusCode"),
    ],
)
def test_a_redirect_without_a_target_is_rejected(redirect: dict[str, Any], field: str) -> None:
    route = {"Parents": PARENTS, "Rules": [{"Filters": {"RequestRedirect": redirect}}]}
    with pytest.raises(BadEntry) as refused:
        check_entry("http-route", "a", route)
    assert refused.value.field.endswith(field)


def test_a_tcp_route_routes_a_listeners_connections() -> None:
    parents = [{"Name": "edge", "SectionName": "db"}]
    plan = plan_of("db", {("tcp-route", "a"): {"Parents": parents, "Services": [{"Name": "postgres"}]}})
    assert services(plan, plan.start) == {"postgres": 100.0}
    assert plan.protocol == "tcp"
    assert services(plan_of("db", {}), "resolver:/edge/db.default.default.dc1") == {"/edge/db": 100.0}


@pytest.mark.parametrize(
    ("listener", "route", "hosts"),
    [
        ("", [], ["*"]),
        ("", ["a.example"], ["a.example"]),
        ("*.example", ["a.example", "b.other"], ["a.example"]),
        ("a.example", ["*.example"], ["a.example"]),
        ("a.example", [], ["a.example"]),
        ("a.example", ["b.example"], []),
    ],
)
def test_a_route_uses_the_intersection_of_its_hosts_and_the_listeners(
    listener: str, route: list[str], hosts: list[str]
) -> None:
    assert common_hosts(listener, route) == hosts
    assert covers("*.Example", "A.example")
