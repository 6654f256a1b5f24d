"""Intentions learned from traffic allow all observed calls and nothing else."""

from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from cli.commands.intentions.safe_plan import SafePlan
from node.observability.traffic.learn import learned_intentions, left_out, unused_permissions
from node.observability.traffic.merge import time_text
from proxy.authz import Request, compile_policy
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef
from raftstate.model.values.identity import Identity
from raftstate.model.values.predictions import CALLS_SINCE_HEADER, ENTRIES_JUDGED_HEADER
from raftstate.state.intentions import PERMISSIONS_MAX
from tests.support.traffic.observed import NOW, pair

HOUR_AGO = NOW - 3600


def seen(*pairs: dict[str, Any]) -> dict[str, Any]:
    return {"Pairs": pairs, "Since": {}, "Silent": []}


def short(found: list[Intention]) -> list[tuple[str, str, Any]]:
    return [
        (
            one.source_name,
            one.destination_name,
            one.action or [(p.http.path_exact, p.http.methods) for p in one.permissions],
        )
        for one in found
    ]


def test_each_pair_seen_in_the_time_window_is_allowed() -> None:
    found = learned_intentions(
        seen(
            pair("web", "api"),
            pair("web", "db", at=HOUR_AGO - 1),
            pair("api", "db", at=HOUR_AGO - 1, Active=1),
            pair("evil", "api", Calls=0, Refusals=9, LastCall=""),
        ),
        (),
        HOUR_AGO,
    )
    assert short(found) == [("web", "api", "allow"), ("api", "db", "allow")], "an open connection is a call"


def test_requests_are_allowed_by_method_and_path_only_where_all_are_known() -> None:
    known = (("GET", "/a"), ("POST", "/a"), ("GET", "/b%20c"))
    found = learned_intentions(
        seen(
            pair("web", "api", *known),
            pair("cart", "api", *known, ("", "")),
            pair("cli", "api", ("PURGE", "/a")),
            pair("probe", "api", ("OPTIONS", "*")),
            pair("many", "api", *(("GET", f"/{number}") for number in range(PERMISSIONS_MAX + 1))),
        ),
        (),
        HOUR_AGO,
    )
    allowed = {source: action for source, _, action in short(found)}
    assert allowed.pop("web") == [("/a", ("GET", "POST")), ("/b%20c", ("GET",))]
    assert set(allowed.values()) == {"allow"}
    policy = compile_policy(found, default_allow=False)
    for method, target, expected in (("GET", "/b%20c?x", True), ("POST", "/b%20c", False), ("GET", "/a/", False)):
        decision = policy.decide_request(Identity("web"), "api", "", Request(method, target))
        assert decision.allowed is expected, (method, target)


def test_deny_intentions_and_sufficient_permissions_are_kept() -> None:
    narrow = Intention("web", "api", id="1", permissions=(Permission("allow", HTTPMatch(path_prefix="/v1")),))
    denied = Intention("cart", "api", id="2", action="deny")
    wide = Intention("*", "*", id="3", action="allow")
    whole = seen(pair("web", "api"), pair("cart", "api"), pair("web", "db"))
    found = learned_intentions(whole, (narrow, denied, wide), HOUR_AGO)
    assert found == [denied, narrow, Intention("web", "db", action="allow")]
    audited = seen(pair("web", "api", ("GET", "/v2"), LastAudited=time_text(NOW)))
    (learned,) = learned_intentions(audited, (narrow,), HOUR_AGO)
    assert learned.permissions == (*narrow.permissions, allowing("/v2")), "an audited request is added"


def test_intentions_for_services_that_do_not_count_calls_stay() -> None:
    held = [
        Intention("web", "api", action="allow"),
        Intention("web", "db", action="allow"),
        Intention("cli", "*", action="allow"),
    ]
    rows = seen(pair("web", "db"), pair("cart", "api"))
    assert short(learned_intentions(rows, held, HOUR_AGO)) == [("cart", "api", "allow"), ("web", "db", "allow")]
    found = learned_intentions({**rows, "Uncounted": ["api"]}, held, HOUR_AGO)
    assert short(found) == [
        ("cli", "*", "allow"),
        ("cart", "api", "allow"),
        ("web", "api", "allow"),
        ("web", "db", "allow"),
    ]


JWT = JwtRequirement((ProviderRef("login"),))


@pytest.mark.parametrize("source", ["web", "*"])
@pytest.mark.parametrize("requests", [[("GET", "/admin"), ("GET", "/new")], [("", "")]], ids=["known", "unknown"])
@pytest.mark.parametrize(
    "guard", [Permission("deny", HTTPMatch(path_prefix="/admin")), Permission("allow", HTTPMatch("/admin"), JWT)]
)
def test_denials_and_jwt_requirements_are_preserved(
    source: str, requests: list[tuple[str, str]], guard: Permission
) -> None:
    held = Intention(source, "api", permissions=(guard,), jwt=JWT)
    (learned,) = learned_intentions(seen(pair("web", "api", *requests, LastAudited=time_text(NOW))), [held], HOUR_AGO)
    assert (learned.permissions[0], learned.jwt) == (guard, JWT)
    assert learned.permissions[1:] == ((allowing("/new"),) if len(requests) == 2 else ())


def test_a_new_source_needs_the_jwt_that_all_others_need() -> None:
    (learned,) = learned_intentions(
        seen(pair("web", "api")), [Intention("app", "api", action="allow", jwt=JWT)], HOUR_AGO
    )
    assert learned.jwt == JWT


def folded(source: str, *patterns: str) -> dict[str, Any]:
    rows = [{"Method": "GET", "Path": "", "Pattern": pattern, "LastSeen": time_text(NOW)} for pattern in patterns]
    return pair(source, "api", Requests=rows)


def test_more_patterns_than_an_intention_has_permissions_are_joined() -> None:
    patterns = [f"/v1/things-{number}/{{n}}" for number in range(2 * PERMISSIONS_MAX)]
    (learned,) = learned_intentions(seen(folded("web", *patterns)), (), HOUR_AGO)
    policy = compile_policy([learned], default_allow=False)
    paths = ("/v1/things-0/7", "/v1/things-255/8", "/v1/things-256/8", "/v1/things-0/x")
    decisions = [policy.decide_request(Identity("web"), "api", "", Request("GET", path)) for path in paths]
    assert [item.allowed for item in decisions] == [True, True, False, False]


def test_nothing_is_narrowed_for_a_doubtful_destination() -> None:
    held = [
        Intention("*", "*", action="allow"),
        Intention("old", "api", action="allow"),
        Intention("web", "api-1", destination_service="api", action="allow"),
    ]
    rows = seen(pair("web", "api", ("GET", "/a")), pair("web", "db"))
    found = learned_intentions(rows, held, HOUR_AGO, {"api"})
    assert found == [*held, Intention("web", "db", action="allow")]


def test_a_permission_is_unused_only_if_every_request_is_known() -> None:
    prefixes = ("/orders/", "/orders/7", "/admin", "/users/a")
    row = Intention("*", "api", permissions=tuple(Permission("allow", HTTPMatch(path_prefix=p)) for p in prefixes))
    known = folded("web", "/orders/{n}", "/users/{any}")
    assert list(unused_permissions(seen(known), [row], HOUR_AGO)) == [(row, [1, 2])]
    assert list(unused_permissions(seen(known, pair("cart", "api")), [row], HOUR_AGO)) == []


def allowing(path: str = "", **match: Any) -> Permission:
    return Permission("allow", HTTPMatch(path, methods=("GET",), **match))


def audited(*paths: str) -> dict[str, Any]:
    return pair("web", "api", *(("GET" if path else "", path) for path in paths), LastAudited=time_text(NOW))


@pytest.mark.parametrize(
    ("source", "pattern"),
    [
        ("web", allowing(path_regex="/users/[^/]+/profile")),
        ("web", allowing(path_regex="/users/(\\w+)/profile")),
        ("web", allowing(path_prefix="/users/")),
        ("*", allowing(path_regex="/users/[^/]+/profile")),
    ],
)
def test_a_pattern_in_use_is_not_replaced_by_its_values(source: str, pattern: Permission) -> None:
    calls = seen(audited("/users/ann/profile", "/users/bob/profile", "/new"))
    (learned,) = learned_intentions(calls, [Intention(source, "api", permissions=(pattern,))], HOUR_AGO)
    assert learned.permissions == (pattern, allowing("/new"))
    assert learned_intentions(calls, [learned], HOUR_AGO) == [learned]


@pytest.mark.parametrize("odd", ["", "/projects/a%2Fb"])
def test_a_request_without_a_name_does_not_stop_learning(odd: str) -> None:
    calls = seen(audited(odd, "/new"))
    (learned,) = learned_intentions(calls, [Intention("web", "api", permissions=(allowing("/old"),))], HOUR_AGO)
    assert learned.permissions == (allowing("/old"), allowing("/new"))
    ((name, reason),) = left_out(calls, [learned], HOUR_AGO)
    assert (name, (odd or "not recorded") in reason, "/new" in reason) == ("web => api", True, False)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"action": "deny"}, "denies"),
        ({"action": "allow", "ports": ("admin",)}, "ports"),
        ({"permissions": (Permission("deny", HTTPMatch("/new")),)}, "a permission denies GET /new"),
        ({"permissions": tuple(allowing(f"/{n}") for n in range(PERMISSIONS_MAX))}, "no room for GET /new"),
    ],
)
def test_each_omission_has_a_reason(fields: dict[str, Any], expected: str) -> None:
    calls = seen(audited("", "/new"))
    learned = learned_intentions(calls, [Intention("web", "api", **fields)], HOUR_AGO)
    assert any(expected in reason for _, reason in left_out(calls, learned, HOUR_AGO))


def test_a_denied_request_gets_no_permission() -> None:
    held = Intention("web", "api", permissions=(Permission("deny", HTTPMatch(path_prefix="/admin")),))
    calls = seen(audited("/admin/x"))
    assert learned_intentions(calls, [held], HOUR_AGO) == [held]
    assert list(left_out(calls, [held], HOUR_AGO)) == [("web => api", "a permission denies GET /admin/x")]


@pytest.mark.parametrize(
    "http", [HTTPMatch(path_prefix="/admin", header=(HeaderMatch("x-guest", present=True),)), HTTPMatch("/admin/7")]
)
def test_requests_that_are_only_partly_denied_are_learned(http: HTTPMatch) -> None:
    held = Intention("web", "api", permissions=(Permission("deny", http),))
    calls = seen(folded("web", "/admin/{n}") | {"LastAudited": time_text(NOW)})
    (learned,) = learned_intentions(calls, [held], HOUR_AGO)
    assert learned.permissions == (*held.permissions, allowing(path_regex="/admin/[0-9]+"))


def test_unused_permissions_are_kept_and_named_when_a_request_is_added(monkeypatch: pytest.MonkeyPatch) -> None:
    held = Intention("web", "api", id="1", permissions=(allowing("/health"), allowing(path_prefix="/monthly/")))
    api = Mock()
    api.intentions.all().rows.return_value = [msgspec.to_builtins(held)]
    api.mesh.simulate.return_value = Mock(
        headers={CALLS_SINCE_HEADER: "all", ENTRIES_JUDGED_HEADER: "true"}, json=list
    )
    monkeypatch.setattr("cli.commands.intentions.safe_plan.entry_jwts", lambda _: [])
    plan = SafePlan(api, seen(audited("/health", "/fresh")), 3600)
    plan.since = HOUR_AGO
    (row,) = plan.rows(prune=False)
    health, monthly = plan.stored[0].fields["Permissions"]
    assert row.fields["Permissions"][:-1] == [health, monthly]
    assert row.fields["Permissions"][-1]["HTTP"]["PathExact"] == "/fresh"
    assert [unused for _, unused in plan.unused_permissions([row])] == [[monthly]]
