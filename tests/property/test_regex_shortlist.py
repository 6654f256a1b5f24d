"""Matching many regular expressions in one pass selects the rule that trying them in turn selects."""

import random
from types import SimpleNamespace
from unittest import mock

import re2

from proxy.authz.intentions import compile_policy
from proxy.authz.permission import compile_permission, permission_shortlist
from proxy.authz.request import Request
from proxy.matching import shortlist
from proxy.matching.conditions import Conditions, DecodedRequest, route_shortlist
from proxy.message.head import RequestView
from proxy.message.headers import Headers, headers_of
from proxy.router.plan_nodes import CompiledRouter
from proxy.router.route_index import RouteIndex
from raftstate.model.proxy.plan import GatewayRoute, GatewayRule, Match, QueryCondition, Route, RouterNode
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef
from raftstate.model.values.identity import Identity

PATHS = ("/a", "/A", "/a/1", "/a;x/1", "/b/22", "/b/%C3%A9", "/a%20b", "/", "/a/" + "1" * 2000)
PATH_PATTERNS = (
    "/a",
    "/a/[0-9]+",
    "/b/.*|/A",
    "(?i)/A/1",
    "/a;x/.*",
    "/b/é",
    "/a%20b",
    "^/b/\\d\\d$",
    "/c",
    "/",
    ".*1",
)
VALUES = (b"a", b"A", b"b, a", b"", b"\xe9", "é".encode(), b"WebSocket")
VALUE_PATTERNS = ("a", "a|b", "é", ".", "b.*", "x?", "websocket")
NAMES = ("X-Role", "x_role", "Upgrade")


def _pattern(draw: random.Random, patterns: tuple[str, ...]) -> str:
    return "(" if draw.random() < 0.02 else draw.choice(patterns)


def _conditions(draw: random.Random) -> tuple[HeaderMatch, ...]:
    return tuple(
        HeaderMatch(draw.choice(NAMES), regex=_pattern(draw, VALUE_PATTERNS), invert=draw.random() < 0.15)
        for _ in range(draw.choice((0, 1, 1, 2)))
    )


def _headers(draw: random.Random) -> Headers:
    return headers_of([(draw.choice(NAMES).lower().encode(), draw.choice(VALUES)) for _ in range(draw.randrange(4))])


def _permission(draw: random.Random) -> Permission:
    regex = _pattern(draw, PATH_PATTERNS) if draw.random() < 0.5 else ""
    http = HTTPMatch(path_regex=regex, header=_conditions(draw), methods=draw.choice(((), ("PUT",))))
    return Permission(draw.choice(("allow", "deny")), http, draw.choice((None, JwtRequirement((ProviderRef("p"),)))))


def _match(draw: random.Random) -> Match:
    if draw.random() < 0.25:
        return Match(query_param=(QueryCondition("q", regex=_pattern(draw, VALUE_PATTERNS)),))
    regex = _pattern(draw, PATH_PATTERNS) if draw.random() < 0.5 else ""
    return Match(path_regex=regex, case_insensitive=draw.random() < 0.3, header=_conditions(draw))


def _view(draw: random.Random) -> RequestView:
    target = draw.choice(PATHS) + draw.choice(("", "?q=a", "?q=", "?q=%C3%A9"))
    return RequestView(b"GET", target.encode(), _headers(draw))


def test_no_permission_that_matches_in_any_way_is_ruled_out() -> None:
    draw = random.Random(1)
    ruled_out = 0
    for _ in range(40):
        written = tuple(_permission(draw) for _ in range(24))
        compiled = tuple(map(compile_permission, written))
        found = permission_shortlist(written, compiled)
        assert found is not None
        for _ in range(15):
            request = Request(draw.choice(("GET", "PUT")), draw.choice(PATHS), _headers(draw))
            positions = found.positions([request])
            assert positions == sorted(set(positions))
            for position in set(range(len(written))).difference(positions):
                ruled_out += 1
                assert not compiled[position].matches(request), (written[position], request)
                assert not compiled[position].may_require_jwt(request), (written[position], request)
    assert ruled_out > 2000


def test_no_route_that_matches_is_ruled_out() -> None:
    draw = random.Random(2)
    ruled_out = 0
    for _ in range(40):
        matches = [_match(draw) for _ in range(24)]
        conditions = list(map(Conditions, matches))
        found = route_shortlist(matches)
        router = CompiledRouter(RouterNode(tuple(Route(match, str(at)) for at, match in enumerate(matches))))
        for _ in range(15):
            view = _view(draw)
            request = DecodedRequest(view)
            expected = [at for at, item in enumerate(conditions) if item.matches(request)]
            positions = range(24) if found is None else found.positions([request])
            ruled_out += 24 - len(positions)
            assert set(expected) <= set(positions)
            assert router.match(view).next_node == router.match_any([request]).next_node == str([*expected, 23][0])
    assert ruled_out > 2000


def test_the_first_of_many_permissions_decides() -> None:
    others = [Permission("allow", HTTPMatch(path_regex=f"/r{number}/.*")) for number in range(100)]
    denial = Permission("deny", HTTPMatch(path_regex=".*/admin"))
    policy = compile_policy([Intention("web", "api", permissions=(*others[:50], denial, *others[50:]))], False)
    web = Identity("web")
    paths = ("/r1/admin", "/r99/admin", "/r99/x", "/r100/x")
    allowed = [policy.decide_request(web, "api", "", Request("GET", path)).allowed for path in paths]
    assert allowed == [True, False, True, False]


def test_only_the_matching_route_of_many_is_tried() -> None:
    found = route_shortlist([Match(path_regex=f"/r{number}/[^/]+") for number in range(1200)])
    assert found is not None
    assert found.positions([DecodedRequest(RequestView(b"GET", b"/r1100/x", headers_of([])))]) == [1100]


def test_a_set_that_fails_rules_nothing_out() -> None:
    group = shortlist._Group(shortlist.PATH, "", [3, 4, 5], SimpleNamespace(Match=lambda text: None))
    assert group.matching("/a") == [3, 4, 5]


def test_a_gateway_follows_changes_of_its_expressions() -> None:
    routes = {
        f"r{number}": GatewayRoute(
            hosts=("*",), rules=(GatewayRule((Match(path_regex=f"/r{number}/.*"),), Route(Match(), "")),)
        )
        for number in range(8)
    }
    index = RouteIndex()
    request = DecodedRequest(RequestView(b"GET", b"/r5/x", headers_of([])))
    for omitted, expected in (("r5", None), ("r0", "r5"), ("", "r5")):
        index.update({name: route for name, route in routes.items() if name != omitted})
        match = index.find(request)
        assert (match and match.route) == expected


def test_callers_with_the_same_permissions_share_a_set() -> None:
    permissions = tuple(Permission("allow", HTTPMatch(path_regex=f"/shared{number}/.*")) for number in range(3))
    policy = compile_policy([Intention(f"web{at}", "api", permissions=permissions) for at in range(20)], False)
    with mock.patch.object(re2.Set, "FullMatchSet", wraps=re2.Set.FullMatchSet) as created:
        for at in range(20):
            assert policy.decide_request(Identity(f"web{at}"), "api", "", Request("GET", "/shared2/x")).allowed
    assert created.call_count == 1
