"""With an API's routes, learned intentions allow new names, and no further operation."""

from random import Random
from typing import Any

import pytest

from node.observability.traffic.learn import learned_intentions, literals, summarized
from node.observability.traffic.literal_paths import Offer
from node.observability.traffic.merge import time_text
from node.observability.traffic.route_templates import Routes, route_of
from node.observability.traffic.simulate import simulated
from proxy.authz import Request, compile_policy
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef
from raftstate.model.values.identity import Identity
from raftstate.state.intentions import PERMISSIONS_MAX
from tests.support.traffic.observed import NOW, pair

HOUR_AGO = NOW - 3600
NAMES = ("ads", "billing", "data", "legal", "ops", "support")
JWT = JwtRequirement((ProviderRef("login"),))


def calls(*requests: str, once: bool = False, **more: Any) -> dict[str, Any]:
    rows = []
    for request in requests:
        method, _, path = request.rpartition(" ")
        fields = {"Path": "", "Pattern": path} if "{" in path else {"Path": path}
        rows.append({"Method": method or "GET", "LastSeen": time_text(NOW), "Once": once, **fields})
    return {"Pairs": [pair("web", "api", Requests=rows, **more)]}


def learn(seen: dict[str, Any], routes: Routes | None, *current: Permission) -> Intention:
    by_service = {"api": routes} if routes else {}
    held = [Intention("web", "api", permissions=current)] if current else []
    folded = {"Pairs": summarized(seen, by_service)}
    (row,) = learned_intentions(folded, held, HOUR_AGO, routes=by_service)
    assert learned_intentions(folded, [row], HOUR_AGO, routes=by_service) == [row], "a second run changes nothing"
    effects = simulated(seen["Pairs"], (held, True), ([row], False))
    assert [item for item in effects if item.effect != "allowed"] == []
    return row


def given(*templates: str) -> Routes:
    return Routes(given=map(route_of, templates))


def passing(row: Intention, *requests: str) -> list[str]:
    policy = compile_policy([row], default_allow=False)

    def passes(request: str) -> bool:
        method, _, path = request.rpartition(" ")
        return policy.decide_request(Identity("web"), "api", "", Request(method or "GET", path)).allowed

    return list(filter(passes, requests))


def allow(path: str = "", *methods: str, **match: Any) -> Permission:
    return Permission("allow", HTTPMatch(path, methods=methods or ("GET",), **match))


def test_only_the_routes_and_methods_in_use_are_allowed() -> None:
    routes = given("/repos/{owner}", "/repos/{owner}/keys", "/raw/{path...}")
    row = learn(calls("/repos/ads", "/raw/a/b", "/health"), routes)
    wanted = ["/repos/new", "/raw/x", "/raw/x/y/z", "/health"]
    assert passing(row, *wanted, "DELETE /repos/ads", "/repos/ads/keys", "/raw/", "/other") == wanted


def test_unused_routes_inside_a_used_one_are_denied() -> None:
    routes = given("/a/{x...}", "/a/b/{x}", "/a/b/c", "/a/{x}/d", "/a/{x}.json")
    row = learn(calls("/a/x/y", "/a/b/c"), routes)
    assert passing(row, "/a/z", "/a/b/c", "/a/b/z", "/a/z/d", "/a/z.json", "/a/b/z;v=1") == ["/a/z", "/a/b/c"]


def test_a_route_that_a_pattern_may_hide_is_not_denied() -> None:
    routes = given("/runners/{id}", "/runners/token")
    assert passing(learn(calls("/runners/{n}"), routes), "/runners/token") == []
    assert passing(learn(calls("/runners/{any}"), routes), "/runners/token") == ["/runners/token"]


def test_requests_are_matched_before_they_are_folded() -> None:
    seen = calls("/users/search", *(f"/{kind}/{name}" for kind in ("users", "teams") for name in NAMES), once=True)
    row = learn(seen, given("/users/{name}", "/users/search", "/users/export"))
    assert passing(row, "/users/search", "/users/export", "/teams/new") == ["/users/search", "/teams/new"]


def test_a_described_route_applies_only_to_its_methods() -> None:
    routes = Routes([route_of("/users/{name}", ["GET", "DELETE"]), route_of("/users/search", ["GET"])])
    row = learn(calls("DELETE /users/ann", "HEAD /users/ann", "PUT /users/ann"), routes)
    wanted = ["DELETE /users/search", "HEAD /users/bob", "PUT /users/ann"]
    assert passing(row, *wanted, "HEAD /users/search", "PUT /users/bob") == wanted


def test_a_given_route_replaces_the_described_one() -> None:
    routes = Routes([route_of("/raw/{file}", ["GET"])], [route_of("/raw/{path...}")])
    assert learn(calls("/raw/a"), routes).permissions == (allow(path_regex="/raw/.+"),)


def test_routes_replace_the_plain_allows_that_they_cover() -> None:
    denial = Permission("deny", HTTPMatch(path_prefix="/repos/secret"))
    joined = allow(path_regex="/repos/ops/pulls/[0-9]+|/health/live")
    unused = allow("/repos/ads/keys")
    seen = calls("/repos/ads", "/repos/ops/pulls/{n}", "/health/live")
    routes = given("/repos/{owner}", "/repos/{owner}/keys", "/repos/{owner}/pulls/{n}")
    row = learn(seen, routes, denial, allow("/repos/ads", "GET", "PUT"), joined, unused)
    assert row.permissions == (
        denial,
        allow("/repos/ads", "PUT"),
        allow(path_regex="/health/live"),
        unused,
        allow(path_regex="/repos/[^/]+/pulls/[^/]+"),
        allow(path_regex="/repos/[^/]+"),
    )


@pytest.mark.parametrize(
    "condition",
    [
        allow("/repos/ads", header=(HeaderMatch("x-admin", present=True),)),
        Permission("allow", HTTPMatch("/repos/ads", methods=("GET",)), JWT),
    ],
)
def test_a_condition_stays_in_force(condition: Permission) -> None:
    routes = given("/repos/{owner}")
    assert learn(calls("/repos/ads"), routes, condition).permissions == (condition,)
    row = learn(calls("/repos/ads", "/repos/ops"), routes, condition, allow("/repos/ops"))
    assert row.permissions[0] == condition
    assert passing(row, "/repos/ads", "/repos/new") == ["/repos/new"]


def test_an_exception_to_a_denial_stays_before_it() -> None:
    current = allow("/admin/health"), Permission("deny", HTTPMatch(path_prefix="/admin/"))
    assert learn(calls("/admin/health"), given("/admin/{page}"), *current).permissions == current


def test_audited_requests_get_their_route() -> None:
    seen = calls("/health", "/repos/ads", LastAudited=time_text(NOW))
    row = learn(seen, given("/repos/{owner}"), allow("/health"))
    assert row.permissions == (allow("/health"), allow(path_regex="/repos/[^/]+"))


@pytest.mark.parametrize("seed", range(3))
def test_a_request_passes_exactly_if_its_route_was_used(seed: int) -> None:
    rng = Random(seed)
    templates = {"/" + "/".join(rng.choices([*"abcd", "{x}"], k=rng.randint(2, 4))) for _ in range(500)}
    routes = given(*sorted(templates))
    used = [template.replace("{x}", "old") for template in sorted(templates) if rng.random() < 0.6]
    row = learn(calls(*used), routes)
    assert len(row.permissions) <= PERMISSIONS_MAX < len(used)
    used_routes = {routes.of_request("GET", path) for path in used}
    fresh = ["/" + "/".join(rng.choices([*"abcd", "new"], k=rng.randint(2, 4))) for _ in range(200)]
    assert passing(row, *fresh) == [path for path in fresh if routes.of_request("GET", path) in used_routes]


@pytest.mark.parametrize(
    ("template", "count", "offer"),
    [
        ("/orgs/{0}/repos", 6, "/orgs/{name}/repos"),
        ("/repos/{0}/{0}-app/pulls/{{n}}", 6, "/repos/{name}/{name}/pulls/{n}"),
        ("/orgs/{0}/repos", 5, ""),
        ("/orgs/{0}", 6, ""),
        ("/orgs/{0}/{{n}}", 6, ""),
        ("POST /shop.{0}/Get", 6, ""),
    ],
)
def test_names_are_not_guessed_but_offered(template: str, count: int, offer: str) -> None:
    seen = calls(*(template.format(name) for name in NAMES[:count]))
    row = learn(seen, None)
    ((_, found),) = literals(seen, [row], HOUR_AGO, {})
    assert (len(found.requests), len(row.permissions)) == (count, count)
    assert found.offers == ([Offer(offer, count)] if offer else [])
    if offer:
        routed = learn(seen, given(offer), *row.permissions)
        assert len(routed.permissions) == 1
        assert list(literals(seen, [routed], HOUR_AGO, {"api": given(offer)})) == []


def test_a_sibling_that_a_pattern_hides_is_denied_for_its_declared_numbers() -> None:
    templates = "/pulls/{base}/{head}", "/pulls/{index}/files", "/pulls/{name}/notes"
    routes = Routes(route_of(template, ["GET"], {"index"}) for template in templates)
    row = learn(calls("/pulls/main/{any}"), routes)
    wanted = ["/pulls/main/files", "/pulls/next/fix", "/pulls/7/notes"]
    assert passing(row, *wanted, "/pulls/7/files", "/pulls/+7/files") == wanted
    assert [route.template for route in routes.hidden_by("GET", "/pulls/main/{any}")] == [templates[2]]
