"""Each kind of condition, as an allow and as a deny, in Envoy's RBAC and in the built-in proxy."""

from itertools import product
from typing import Any

import pytest
from msgspec.structs import replace

from node.api.envoy import lua, rbac, request_view
from node.api.envoy.permissions import first_match_rules
from node.api.envoy.stored_text import undecidable
from proxy.authz import Request, compile_policy
from proxy.message.headers import headers_of
from raftstate.model.proxy.normalization import RequestNormalization
from raftstate.model.rows.intention import AUDIT, HeaderMatch, HTTPMatch, Intention, Permission
from raftstate.model.rows.jwt import JwtForwarding, SidecarJwtProvider
from raftstate.model.values.identity import Identity
from tests.support.envoy.xds import admits, make_snapshot

WEB = Identity("web")
BY_PATH = (Permission("allow", HTTPMatch(path_prefix="/a")),)
BY_HEADER = (Permission("allow", HTTPMatch(header=(HeaderMatch("X-Role", exact="ops"),))),)


def as_allow_and_deny(http: HTTPMatch) -> list[Intention]:
    lists = ((Permission("allow", http),), (Permission("deny", http), Permission("allow")))
    return [Intention("web", "backend", permissions=permissions) for permissions in lists]


def assert_alike(http: HTTPMatch, requests: list[Request]) -> None:
    for row in as_allow_and_deny(http):
        policy = compile_policy([row], False)
        policies = rbac.access(make_snapshot(row)).policies
        expected = [policy.decide_request(WEB, "backend", "", sent).allowed for sent in requests]
        assert [admits(policies, WEB, sent) for sent in requests] == expected, row.permissions[0]
        assert set(expected) == {True, False}


@pytest.mark.parametrize("kind", ["exact", "prefix", "suffix", "contains", "regex", "present"])
def test_header_conditions_decide_alike(kind: str) -> None:
    values = (b"", b"ops", b"OPS", b"opsx", b"xops", b"xopsx", b"no", b"ops no", b"no ops", b"no,ops")
    requests = [Request("GET", "/", headers_of([(b"x-role", item) for item in text.split()])) for text in values]
    for invert, any_case in product((False, True), {False, kind != "regex"}):
        match = HeaderMatch("x-role", invert=invert, ignore_case=any_case, **{kind: kind == "present" or "ops"})
        assert_alike(HTTPMatch(header=(match,)), requests)


@pytest.mark.parametrize("kind", ["path_exact", "path_prefix", "path_regex"])
def test_path_conditions_decide_alike(kind: str) -> None:
    targets = ("/a/b", "/a/bc", "/a;x/b", "/a/b;x", "/c", "/a%3Ab", "/a%3Ab;x", "/%61/b?q", "/a%2Fb")
    for path in ("/a/b", "/a;x/b", "/a%3ab", "/a%3ab;x"):
        assert_alike(HTTPMatch(**{kind: path}), [Request("GET", target) for target in targets])


def test_a_method_override_must_be_allowed_in_both_proxies() -> None:
    overrides = [{}, *({"x-http-method": value} for value in ("get", "PUT", "DELETE", "GET, DELETE"))]
    requests = [Request.of(method, "/", headers) for method in ("GET", "DELETE") for headers in overrides]
    assert_alike(HTTPMatch(methods=("GET", "put")), requests)


@pytest.mark.parametrize("http", [HTTPMatch(path_regex="/[^ä]"), HTTPMatch(header=(HeaderMatch("x", regex="[^ä]"),))])
def test_a_text_that_envoy_cannot_decide_is_denied(http: HTTPMatch) -> None:
    for row, plain in zip(as_allow_and_deny(http), ("a", "aa"), strict=True):
        policies = rbac.access(make_snapshot(row)).policies
        assert admits(policies, WEB, Request.of("GET", f"/{plain}", {"x": plain}))
        assert not admits(policies, WEB, Request.of("GET", "/" + "%C3%B6" * len(plain), {"x": "ö" * len(plain)}))


PATH_RULE = f"literal.prefixes[{lua.string('/a')}] = true"


def needs(*rows: Intention, **sections: Any) -> set[str]:
    """Return the statements that follow the functions of the request view."""
    snapshot = make_snapshot(*rows, **sections)
    config = request_view.filter_config(snapshot, rbac.access(snapshot.enforced()))
    code = config.get("default_source_code", {}).get("inline_string", "")
    return set(code.rpartition("\nend\n")[2].splitlines())


def test_the_request_view_stores_only_what_the_permissions_need() -> None:
    assert needs(Intention("web", "backend", action="allow"), mode=AUDIT) == set()
    assert needs(Intention("web", "backend", permissions=BY_PATH), mode=AUDIT) == {
        "audits = true",
        "normalizes = true",
        PATH_RULE,
    }
    by_header = Intention("web", "backend", permissions=BY_HEADER)
    assert needs(by_header) == {'wanted["x-role"] = true', "normalizes = true"}
    unnormalized = replace(make_snapshot().self, normalization=RequestNormalization(disabled=True))
    assert needs(by_header, self=unnormalized) == {'wanted["x-role"] = true'}


def test_paths_are_normalized_only_for_the_callers_whose_permissions_match_on_them() -> None:
    def enforced(callers: dict[str, str]) -> set[str]:
        return {f"table.insert(enforced, {lua.table(callers.items())})", "normalizes = true", PATH_RULE}

    web = rbac.spiffe_uri("web", make_snapshot())
    whole = lua.table([("", "true")])
    unrelated = Intention("api", "backend", action="allow")
    assert needs(Intention("web", "backend", permissions=BY_PATH), unrelated) == enforced(
        {web: whole, f"like {web}": whole}
    )
    exempt = Intention("web-1", "backend", source_service="web", action="allow")
    assert needs(Intention("*", "backend", permissions=BY_PATH), exempt) == enforced(
        {web: lua.table([("UID=web-1", "false")]), "": whole}
    )


def test_the_listener_learns_what_to_inspect() -> None:
    def summary(row: Intention, **sections: Any) -> tuple:
        access = rbac.access(make_snapshot(Intention("api", "backend", action="deny"), row, **sections))
        return access.http, access.headers

    plain = Intention("web", "backend", action="allow")
    forwarding = SidecarJwtProvider("okta", forwarding=JwtForwarding("x-claims"))
    assert summary(plain) == (False, False)
    assert summary(plain, jwt_providers=(forwarding,), default_allow=True) == (False, True)
    assert summary(replace(plain, action="", permissions=BY_PATH)) == (True, False)
    assert summary(replace(plain, action="", permissions=BY_HEADER)) == (True, True)


def test_audit_mode_counts_permissions_on_a_tcp_port_as_a_denial() -> None:
    snapshot = make_snapshot(
        Intention("api", "backend", action="allow"), Intention("web", "backend", permissions=BY_PATH)
    )
    assert [bool(item.grant.rules) for item in rbac.shadow(snapshot, http=True)] == [True, True]
    assert [bool(item.grant.rules) for item in rbac.shadow(snapshot, http=False)] == [True, False]


def test_the_stricter_of_two_intentions_for_a_pair_applies_in_any_order() -> None:
    rows = [
        Intention("web", "backend", **fields)
        for fields in ({"action": "deny"}, {"permissions": BY_PATH}, {"action": "allow"})
    ]
    for pair, path in product(product(range(3), repeat=2), ("/a", "/b")):
        both = [rows[index] for index in pair]
        sent = Request("GET", path)
        expected = compile_policy([rows[min(pair)]], False).decide_request(WEB, "backend", "", sent).allowed
        assert admits(rbac.access(make_snapshot(*both)).policies, WEB, sent) == expected
        assert compile_policy(both, False).decide_request(WEB, "backend", "", sent).allowed == expected


def test_a_subject_has_the_first_64_characters_of_a_service() -> None:
    assert rbac.subject("s" * 70, "one") == "UID=one,CN=" + "s" * 64


@pytest.mark.parametrize(
    ("actions", "count"),
    [(["allow"] * 10, 10), (["deny"] * 10, 0), (["deny"] + ["allow"] * 7, 7), (["deny"] + ["allow"] * 11, 6)],
)
def test_only_the_second_half_of_a_long_list_with_denials_becomes_one_rule(actions: list[str], count: int) -> None:
    """A caller keeps its connections as long as it loses none of these rules."""
    permissions = tuple(Permission(action, HTTPMatch(path_exact=f"/{n}")) for n, action in enumerate(actions))
    assert len(first_match_rules(permissions)) == count


@pytest.mark.parametrize(
    ("regex", "doubtful"),
    [
        ("/k.*", []),
        ("(?i)/k.*", [{"contains": "\N{KELVIN SIGN}"}, {"contains": "\N{LATIN SMALL LETTER LONG S}"}]),
        ("/é.*", [{"contains": "\x7f"}]),
        ("/[éa]", [{"safe_regex": {"regex": r"(?s).*[^\x00-\x7e].*"}}]),
    ],
)
def test_envoy_doubts_only_the_texts_that_an_expression_could_read_differently(regex: str, doubtful: list) -> None:
    assert undecidable(regex) == doubtful
