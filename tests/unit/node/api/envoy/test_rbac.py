"""Envoy's RBAC allows the same connections and requests as Lictor's evaluator."""

from collections.abc import Iterator
from typing import Any

import pytest
import re2
from hypothesis import given, settings
from hypothesis import strategies as st

from node.api.envoy import handshake, lua, rbac, types
from node.api.envoy.grants import grant_of
from node.api.envoy.resources import resources
from proxy.authz import compile_policy
from proxy.authz.request import Request
from proxy.message.headers import headers_of
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from raftstate.model.values.identity import Identity
from tests.support.envoy.xds import admits, make_snapshot

SIDES = st.sampled_from([("*", ""), ("web", ""), ("api", ""), ("web-1", "web"), ("web-2", "web"), ("web-1", "api")])
OURS = st.sampled_from([("*", ""), ("backend", ""), ("backend-1", "backend"), ("backend-2", "backend"), ("db", "")])
PERMISSIONS = st.sampled_from(
    [
        Permission("allow", HTTPMatch(path_prefix="/")),
        Permission("allow", HTTPMatch(path_exact="/v1/read", methods=("GET",))),
        Permission("deny", HTTPMatch(path_prefix="/admin")),
        Permission("deny", HTTPMatch(path_prefix="/a/")),
        Permission("deny", HTTPMatch(path_exact="/v1/read")),
        Permission("deny", HTTPMatch(path_regex="/v[0-9]/.")),
        Permission("allow", HTTPMatch(path_regex="/v1;x/.*")),
        Permission("deny", HTTPMatch(methods=("DELETE", "PUT"))),
        Permission("allow", HTTPMatch(path_regex="/v[0-9]+/.*", methods=("get", "POST"))),
        Permission("allow", HTTPMatch(header=(HeaderMatch("x-role", exact="ops"),))),
        Permission("deny", HTTPMatch(header=(HeaderMatch("x-role", prefix="ev"),))),
        Permission("allow", HTTPMatch(header=(HeaderMatch("x-role", exact="OPs", ignore_case=True),))),
        Permission("deny", HTTPMatch(header=(HeaderMatch("x-role", exact="ops", invert=True),))),
        Permission("allow", HTTPMatch(header=(HeaderMatch("x-role", contains="p", invert=True),))),
        Permission("deny", HTTPMatch(header=(HeaderMatch("x-role", present=True),))),
        Permission("allow", HTTPMatch(header=(HeaderMatch("X_Role", regex="o.*"),))),
        Permission("allow", HTTPMatch(header=(HeaderMatch("x-role", exact="ops,evil"),))),
        Permission("deny", HTTPMatch(header=(HeaderMatch("x-role", regex="o.*", invert=True),))),
        Permission("allow", HTTPMatch(header=(HeaderMatch(":path", present=True),))),
        Permission("allow", HTTPMatch(path_exact="/a b")),
        Permission("allow"),
        Permission("deny"),
        Permission("maybe"),
    ]
)
PARAMETERS = (
    "/;a/admin/x",
    "/admin;v=1/x",
    "/;/;b/admin",
    "/v1;x/y",
    "/v1/y;x",
    "/v1%3bx/y",
    "/v1/read;x",
    "/a;b/;c/;",
)
REQUESTS = [
    Request(method, target, headers_of([(b"x-role", value) for value in roles]))
    for method in ("GET", "POST", "DELETE")
    for target in (
        "/",
        "/admin/x",
        "/v1/read",
        "/v2/x?q=/admin",
        "/a%20b",
        "/%61dmin",
        "/ADMIN",
        "/x;/y",
        *PARAMETERS,
    )
    for roles in ([], [b"ops"], [b"evil"], [b"ops", b"evil"], [b"no"], [b"oPs"], [b"ops,evil"], [b"o,x", b"x,o"])
]
SOURCES = [Identity(service, instance) for service in ("web", "api", "other") for instance in ("web-1", "web-2", "")]


@st.composite
def intention_lists(draw: st.DrawFn, *, l7: bool) -> list[Intention]:
    pairs = draw(st.lists(st.tuples(SIDES, OURS), unique=True, max_size=8))
    found = []
    for (source, source_service), (name, service) in pairs:
        permissions = tuple(draw(st.lists(PERMISSIONS, max_size=3))) if l7 else ()
        action = "" if permissions else draw(st.sampled_from(["allow", "deny", "what"]))
        found.append(
            Intention(
                source, name, source_service=source_service, destination_service=service,
                action=action, permissions=permissions,
            )
        )  # fmt: skip
    return found


@settings(deadline=None, max_examples=60)
@given(intention_lists(l7=False), st.booleans())
def test_admits_the_same_connections(intentions: list[Intention], default_allow: bool) -> None:
    policy = compile_policy(intentions, default_allow)
    access = rbac.access(make_snapshot(*intentions, default_allow=default_allow))
    for source in SOURCES:
        decided = policy.decide(source, "backend", "backend-1").allowed
        assert admits(access.policies, source) is decided, source


def completes_handshake(names: list[dict[str, Any]], uri: str) -> bool:
    """Evaluate SAN matchers. Of the Lua matcher only the tables are read; an end-to-end test runs its code."""

    def matches(name: dict[str, Any]) -> bool:
        if "custom" not in name:
            return uri == name["exact"] if "exact" in name else uri.startswith(name["prefix"])
        denied, revoked = re2.findall(r"\{.*?\}", name["custom"]["typed_config"]["source_code"]["inline_string"])
        return lua.string(uri.lower()) not in denied and lua.string(uri) not in revoked

    return any(map(matches, names))


@settings(deadline=None, max_examples=60)
@given(intention_lists(l7=False), st.booleans(), st.sampled_from(["web", "api", "unrelated"]))
def test_the_handshake_rejects_exactly_the_services_without_an_allowed_instance(
    intentions: list[Intention], default_allow: bool, revoked: str
) -> None:
    policy = compile_policy(intentions, default_allow)
    snapshot = make_snapshot(*intentions, default_allow=default_allow, revocations=(Revocation("service", revoked),))
    names = handshake.admitted_names(snapshot, rbac.access(snapshot), http=False)
    for service in ("web", "Web", "api", "other"):
        callers = [Identity(service, instance) for instance in ("web-1", "web-2", "")]
        is_allowed = service != revoked and any(policy.decide(one, "backend", "backend-1").allowed for one in callers)
        assert completes_handshake(names, rbac.spiffe_uri(service, snapshot)) is is_allowed, service


@settings(deadline=None, max_examples=60)
@given(intention_lists(l7=False), st.booleans(), st.sampled_from(["web", "api", "other"]))
def test_a_services_own_chains_admit_the_same_callers_as_the_full_policy(
    intentions: list[Intention], default_allow: bool, service: str
) -> None:
    revocations = (
        Revocation("instance", "web-1"),
        Revocation("instance", "web-2", service="api"),
        Revocation("service", "other"),
    )
    snapshot = make_snapshot(*intentions, default_allow=default_allow, revocations=revocations)
    access = rbac.access(snapshot)
    narrow = rbac.policies_for(service, access.decisions, snapshot)
    for source in (one for one in SOURCES if one.service == service):
        assert admits(narrow, source) is admits(access.policies, source)
        assert admits(rbac.revoked(snapshot, service), source) is admits(rbac.revoked(snapshot), source)
    others = {other for other in ("web", "api", "other") if other != service}
    assert not any(f"/svc/{other}" in str(narrow) for other in others), "and nothing of other services"


@pytest.mark.slow
@settings(deadline=None, max_examples=60)
@given(intention_lists(l7=True), st.booleans())
def test_admits_the_same_requests(intentions: list[Intention], default_allow: bool) -> None:
    policy = compile_policy(intentions, default_allow)
    access = rbac.access(make_snapshot(*intentions, default_allow=default_allow))
    for source in SOURCES[:4]:
        for request in REQUESTS:
            decided = policy.decide_request(source, "backend", "backend-1", request).allowed
            admitted = admits(access.policies, source, request)
            assert admitted is decided, (source, request, request.headers)


@settings(deadline=None, max_examples=20)
@given(st.lists(st.tuples(st.sampled_from(("allow", "deny")), st.integers(0, 11)), min_size=20, max_size=128))
def test_the_first_of_many_permissions_decides(listed: list[tuple[str, int]]) -> None:
    permissions = tuple(Permission(action, HTTPMatch(path_prefix=f"/p{n}")) for action, n in listed)
    policies = rbac.access(make_snapshot(Intention("web", "backend", permissions=permissions))).policies
    for path in (f"/p{n}" for n in range(13)):
        first = next((one.action for one in permissions if path.startswith(one.http.path_prefix)), "deny")
        assert admits(policies, Identity("web"), Request("GET", path)) is (first == "allow")


def test_denials_are_not_repeated_for_each_later_permission() -> None:
    permissions = tuple(Permission(("deny", "allow")[n % 2], HTTPMatch(path_prefix=f"/p{n}/")) for n in range(128))
    assert repr(grant_of(permissions, None).rules).count("'prefix': '/p0/'") <= 2 * 8, "with and without parameters"


@pytest.mark.parametrize(
    "target",
    ["/%2e%2e/b", "/a%2fb", "/a%5cb", "/x%00", "/a/..;x/b", "/a%252e", "/a%zz", "/a%", "/a\\b", "/é"],
)
def test_ambiguous_paths_are_not_admitted(target: str) -> None:
    intention = Intention("web", "backend", permissions=(Permission("allow", HTTPMatch(path_prefix="/")),))
    policies = rbac.access(make_snapshot(intention)).policies
    assert admits(policies, Identity("web"), Request("GET", "/a/b%20c"))
    assert not admits(policies, Identity("web"), Request("GET", target))


@pytest.mark.parametrize("commas", [0, 1, 9])
def test_a_regex_may_match_a_comma_but_not_a_second_header_value(commas: int) -> None:
    """A browser's name has commas."""
    role = HTTPMatch(header=(HeaderMatch("user-agent", regex="Mozilla.*"),))
    policies = rbac.access(
        make_snapshot(Intention("web", "backend", permissions=(Permission("allow", role),)))
    ).policies

    def admit(*values: bytes) -> bool:
        return admits(
            policies, Identity("web"), Request("GET", "/", headers_of([(b"user-agent", value) for value in values]))
        )

    value = b"Mozilla" + b",x" * commas
    assert admit(value)
    assert not admit(value, b"evil")
    assert not admit(value, b"evil" + b",x" * commas)
    assert not admit(value, b"evil" * 4000)
    assert not admit(value, b"evil", value + b"2")


def test_an_envoy_with_the_default_limit_accepts_every_permission() -> None:
    """It allows 100 instructions for an expression, counted for UTF-8 up to Envoy 1.39.0."""
    role = HTTPMatch(header=(HeaderMatch("x-role", regex="a"),), path_prefix="/v1")
    found = list(_expressions(list(grant_of((Permission("allow", role),), None).rules)))
    assert found
    assert max(re2.compile(one).programsize for one in found) <= 100


def _expressions(rule: Any) -> Iterator[str]:
    if isinstance(rule, dict):
        yield from (one["regex"] for name, one in rule.items() if name == "safe_regex")
        rule = list(rule.values())
    if isinstance(rule, list):
        for one in rule:
            yield from _expressions(one)


@pytest.mark.parametrize(
    ("revocation", "gone"),
    [
        (Revocation("service", "web"), {"web:web-1", "web:web-2"}),
        (Revocation("instance", "web-1"), {"web:web-1", "api:web-1"}),
        (Revocation("instance", "web-1", service="web"), {"web:web-1"}),
        (Revocation("instance", "web"), set()),
        (Revocation("serial", "0A:0b"), {"api:api-1"}),
    ],
)
def test_revoked_identities_are_denied(revocation: Revocation, gone: set[str]) -> None:
    denied = rbac.revoked(make_snapshot(revocations=(revocation,)))
    sources = [Identity("web", "web-1"), Identity("web", "web-2"), Identity("api", "web-1")]
    sources.append(Identity("api", "api-1", serial="0a0b"))
    assert {f"{one.service}:{one.instance}" for one in sources if admits(denied, one)} == gone


def test_a_name_cannot_pass_for_an_instance() -> None:
    denied = rbac.revoked(make_snapshot(revocations=(Revocation("instance", "web-1"),)))
    assert not admits(denied, Identity("x,UID=web-1", "other"))
    assert not admits(denied, Identity("web", "web-1,CN=web"))


def test_a_request_policy_applies_only_to_listeners_with_matching_http_settings() -> None:
    """The policy and the listener come one after the other: the policy may reach the listener that was there."""
    by_path = Intention("web", "backend", permissions=(Permission("allow", HTTPMatch(path_prefix="/a")),))
    role = HTTPMatch(header=(HeaderMatch("x-role", exact="ops"),))
    by_header = Intention("web", "backend", permissions=(Permission("allow", role),))
    found = [
        resources(make_snapshot(*intentions, protocol="http"))
        for intentions in ((Intention("web", "backend", action="allow"),), (by_path,), (by_header,))
    ]
    plain, path, header = (one[types.LISTENER] for one in found)
    assert plain == path
    assert types.REQUEST_VIEW in str(plain)
    assert "headers_with_underscores_action" not in str(plain)
    assert "headers_with_underscores_action" in str(header)
    assert types.HTTP_RBAC in found[0][types.EXTENSION].keys() & found[1][types.EXTENSION].keys()
    new = set(found[2][types.EXTENSION]) - set(found[0][types.EXTENSION])
    assert all(name in str(header) and name not in str(plain) for name in new)
    assert new


def test_revocations_do_not_overwrite_each_other() -> None:
    """Names may have colons: of two revocations whose names read alike, one was lost."""
    rows = (
        Revocation("instance", "b", service="a"),
        Revocation("instance", "a:b"),
        Revocation("instance", "b:c", "a"),
    )
    assert len(rbac.revoked(make_snapshot(revocations=rows))) == 3
    intentions = [
        Intention("b", "backend", source_service="a", action="allow"),
        Intention("a:b", "backend", action="allow"),
    ]
    assert len(rbac.access(make_snapshot(*intentions)).policies) == 2


@pytest.mark.parametrize(
    ("instance", "printed"),
    [
        ("shop-1", "UID=shop-1,CN=caf\\C3\\A9"),
        ("sh\xf6p-1", "UID=sh\\C3\\B6p-1,CN=caf\\C3\\A9"),
        ("\u65e5\u672c", "UID=\\E6\\97\\A5\\E6\\9C\\AC,CN=caf\\C3\\A9"),
        ("a+b;c<d>,e", "UID=a\\+b\\;c\\<d\\>\\,e,CN=caf\\C3\\A9"),
        (" #x= ", "UID=\\ #x=\\ ,CN=caf\\C3\\A9"),
    ],
)
def test_a_subject_matches_envoys_format(instance: str, printed: str) -> None:
    """As Envoy 1.40 wrote them into its access log."""
    assert rbac.subject("caf\xe9", instance) == printed
    (policy,) = rbac.revoked(make_snapshot(revocations=(Revocation("instance", instance),))).values()
    assert printed.startswith(policy["principals"][0]["filter_state"]["string_match"]["prefix"])


@pytest.mark.parametrize("target", [one for one in PARAMETERS if "%" not in one])
@pytest.mark.parametrize("rule", ["/v1", "/admin", "/a/", "/v1/read", "/"])
@pytest.mark.parametrize("kind", ["path_prefix", "path_exact"])
def test_path_parameters_are_matched_in_both_interpretations(target: str, rule: str, kind: str) -> None:
    """As a Lictor sidecar reads them: an allow covers both readings, a deny either."""
    everything = Permission("allow", HTTPMatch(path_prefix="/"))
    for permissions in (
        (Permission("allow", HTTPMatch(**{kind: rule})),),
        (Permission("deny", HTTPMatch(**{kind: rule})), everything),
    ):
        intention = Intention("web", "backend", permissions=permissions)
        request = Request("GET", target)
        source = Identity("web", "web-1")
        decided = compile_policy([intention], False).decide_request(source, "backend", "backend-1", request).allowed
        assert admits(rbac.access(make_snapshot(intention)).policies, source, request) is decided


def test_a_denied_method_is_not_admitted_in_another_case() -> None:
    permissions = (Permission("deny", HTTPMatch(methods=("DELETE",))), Permission("allow"))
    policies = rbac.access(make_snapshot(Intention("web", "backend", permissions=permissions))).policies
    admitted = [one for one in ("GET", "DELETE", "Delete") if admits(policies, Identity("web"), Request(one, "/"))]
    assert admitted == ["GET"]


@pytest.mark.parametrize(
    "name", [b"x-http-method", b"x_http_method", b"x-http_method-override", b"x_method_override", b"x.http.method"]
)
@pytest.mark.parametrize(
    "permissions",
    [
        (Permission("deny", HTTPMatch(methods=("DELETE",))), Permission("allow")),
        (Permission("allow", HTTPMatch(methods=("POST",))),),
    ],
)
def test_no_spelling_of_an_override_header_admits_a_denied_method(name: bytes, permissions: Any) -> None:
    policies = rbac.access(make_snapshot(Intention("web", "backend", permissions=permissions))).policies
    assert admits(policies, Identity("web"), Request("POST", "/", headers_of([(b"x_other", b"DELETE")])))
    assert not admits(policies, Identity("web"), Request("POST", "/", headers_of([(name, b"DELETE")])))
