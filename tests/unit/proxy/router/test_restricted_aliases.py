"""A gateway's rule adds its restrictions to the aliases of its requests, where they reach the same service."""

import random
from typing import Any

import pytest

from node.observability.diagnosis.ingress import parse_url, rule_for, rule_gates
from proxy.clusters.balancer import Balancer
from proxy.message.head import RequestView
from proxy.message.headers import headers_of
from proxy.router.routes import Routing
from raftstate.model.proxy.plan import Plan
from tests.support.gateways.ingress import PARENTS, Entries, listener_plan

EDGE: Entries = {
    ("proxy-defaults", "global"): {"Config": {"protocol": "http"}},
    ("api-gateway", "edge"): {"Listeners": [{"Name": "web", "Port": 80}]},
}
JWT = {"JWT": {"Providers": [{"Name": "login"}]}}
AUTH = {"ForwardAuth": {"Service": "auth"}}
OFFICE = {"ClientAddresses": {"Allow": ["192.0.2.0/24"]}}
RESTRICTIONS = {"jwt": JWT, "auth": AUTH, "addresses": OFFICE, "closed": None}


def rule(kind: str, path: str, filters: Any = (), service: str = "api", method: str = "") -> dict[str, Any]:
    """With ``filters=None``, the rule has no services."""
    return {
        "Matches": [{"Path": {"Match": kind, "Value": path}, "Method": method}],
        "Filters": dict(filters or ()),
        "Services": [] if filters is None else [{"Name": service}],
    }


OPEN = rule("prefix", "/")


def plan_of(*rules: dict[str, Any], **routes: dict[str, Any]) -> Plan:
    routes["main"] = {"Rules": list(rules)}
    return listener_plan(EDGE | {("http-route", name): {"Parents": PARENTS, **item} for name, item in routes.items()})


def routing_of(plan: Plan) -> Routing:
    return Routing(plan, {id: Balancer(random.random) for id in plan.targets}, random.random)


def outcome(routing: Routing, path: str, method: str = "GET", host: str = "shop") -> str:
    view = RequestView(method.encode(), path.encode(), headers_of([(b"host", host.encode())]))
    route = routing.request(view)
    if not route.service:
        return "closed"
    if (
        route.has_conflict
        or routing.bypasses_restriction(view, route)
        or (route.rewrites and routing.rewrite_skips_rule(view, route, None))
    ):
        return "rejected"
    kinds = {"jwt": route.jwt, "auth": route.forward_auth, "addresses": route.client_addresses}
    return " ".join(name for name, setting in kinds.items() if setting) or "open"


@pytest.mark.parametrize("name", RESTRICTIONS)
@pytest.mark.parametrize("regexes", [0, 5])
@pytest.mark.parametrize(
    ("kind", "path", "aliases", "others"),
    [
        ("exact", "/users/export", "/users/Export /users/export/ /users/export.json", "/users/exports"),
        ("prefix", "/admin/", "/ADMIN/keys /admin /admin.json", "/administrator"),
        ("prefix", "/Admin", "/admin/keys /ADMINS", "/adm"),
        ("regex", "/orders/[0-9]+/", "/Orders/1/ /orders/1 /orders/1.json", "/orders/1/a"),
    ],
)
def test_an_alias_gets_the_restriction(
    name: str, regexes: int, kind: str, path: str, aliases: str, others: str
) -> None:
    unrelated = [rule("regex", f"/v{number}/.+") for number in range(regexes)]
    routing = routing_of(plan_of(rule(kind, path, RESTRICTIONS[name]), *unrelated, OPEN))
    assert {outcome(routing, item) for item in aliases.split()} == {name}
    assert outcome(routing, others) == "open"
    for alias in aliases.split():
        assert outcome(routing, f"/%{ord(alias[1]):x}{alias[2:]}") == "rejected"
        assert outcome(routing, f"{alias};a") != "open"


@pytest.mark.parametrize("name", RESTRICTIONS)
@pytest.mark.parametrize("other", [OPEN, rule("prefix", "/", method="HEAD"), rule("exact", "/report")])
def test_head_gets_the_restriction_of_get(name: str, other: dict[str, Any]) -> None:
    restricted = rule("exact", "/report", RESTRICTIONS[name], method="GET")
    assert outcome(routing_of(plan_of(restricted, other)), "/report", "HEAD") == name
    exception = rule("exact", "/report", method="HEAD")
    assert outcome(routing_of(plan_of(restricted, exception, other)), "/report", "HEAD") == "open"


def test_exact_and_more_specific_rules_and_other_services_are_exceptions() -> None:
    rules = (rule("prefix", "/app/", JWT), rule("exact", "/app.css"), rule("prefix", "/app/open/"))
    routing = routing_of(plan_of(*rules, OPEN))
    assert [outcome(routing, path) for path in ("/app.css", "/app/open/A.PNG", "/app.js")] == ["open", "open", "jwt"]
    routing = routing_of(plan_of(*rules, rule("prefix", "/", service="static")))
    assert outcome(routing, "/app.js") == "open"


@pytest.mark.parametrize("service", [{"Name": "API"}, {"Name": "api", "Port": "http"}])
def test_another_name_for_the_same_service_is_no_exception(service: dict[str, str]) -> None:
    routing = routing_of(plan_of(rule("prefix", "/app/", JWT), OPEN | {"Services": [service]}))
    assert outcome(routing, "/App/x") == "jwt"


def test_an_earlier_regex_of_the_same_length_is_more_specific() -> None:
    routing = routing_of(plan_of(rule("regex", "/users/admin", JWT), rule("regex", "/users/[^/]+")))
    assert outcome(routing, "/users/Admin") == "jwt"


def test_restrictions_add_up_unless_they_conflict() -> None:
    rules = (rule("prefix", "/a/", JWT), rule("prefix", "/a/b/", AUTH), rule("prefix", "/", OFFICE))
    other = rule("prefix", "/c/", {"ClientAddresses": {"Allow": ["10.0.0.0/8"]}})
    routing = routing_of(plan_of(*rules, other))
    assert [outcome(routing, path) for path in ("/A/b/x", "/C/x")] == ["jwt auth addresses", "rejected"]


def test_a_host_restricts_the_aliases_that_fall_through_to_a_wildcard() -> None:
    routing = routing_of(plan_of(OPEN, shop={"Hostnames": ["shop.example"], "Rules": [rule("prefix", "/a/", JWT)]}))
    assert [outcome(routing, "/A/x", host=host) for host in ("shop.example", "other.example")] == ["jwt", "open"]


def test_a_rewrite_makes_no_alias_of_a_restricted_path() -> None:
    rewrite = {"URLRewrite": {"Path": "/"}}
    routing = routing_of(plan_of(rule("prefix", "/api", rewrite), rule("prefix", "/api/admin", JWT | rewrite)))
    assert [outcome(routing, path) for path in ("/apiAdmin", "/apiary")] == ["rejected", "open"]


def test_why_knows_the_restrictions_of_an_alias() -> None:
    other = rule("prefix", "/c/", {"ClientAddresses": {"Allow": ["10.0.0.0/8"]}})
    plan = plan_of(rule("prefix", "/a/", JWT), rule("prefix", "/b/", None), other, rule("prefix", "/", OFFICE))
    protected, closed, conflicting = (rule_for(parse_url(f"http://shop/{name}/x"), "GET", plan) for name in "ABC")
    assert protected
    assert closed
    assert conflicting
    assert (protected.number, rule_gates(protected.rule, plan)) == (4, ["ClientAddresses", "JWT"])
    assert protected.alias_of == ("the rule for /a/* of the route main",)
    assert (closed.number, closed.rule.backends) == (2, ())
    assert [item.has_conflict for item in (protected, closed, conflicting)] == [False, False, True]


def test_a_removed_rule_restricts_nothing() -> None:
    routing = routing_of(plan_of(OPEN, admin={"Rules": [rule("prefix", "/a/", JWT)]}))
    assert outcome(routing, "/A") == "jwt"
    plan = plan_of(OPEN, admin={"Rules": [rule("prefix", "/b/", JWT)]})
    routing.update(plan, {id: Balancer(random.random) for id in plan.targets})
    assert [outcome(routing, path) for path in ("/A", "/B")] == ["open", "jwt"]
