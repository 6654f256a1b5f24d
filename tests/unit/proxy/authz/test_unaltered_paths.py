"""A path is forwarded as it was sent only if every interpretation of it is allowed."""

import pytest

from proxy.admission.seen_requests import keys_of
from proxy.authz import Request
from proxy.authz.intentions import compile_policy
from raftstate.model.proxy.normalization import KEEP_UNCHANGED, RequestNormalization
from raftstate.model.proxy.request_table import key_of_start
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef
from raftstate.model.values.identity import Identity

REST = Permission("allow", HTTPMatch(path_prefix="/"))
PUBLIC = (Permission("allow", HTTPMatch(path_prefix="/public/")),)
NO_ADMIN = (Permission("deny", HTTPMatch(path_prefix="/admin")), REST)
NO_CAFE = (Permission("deny", HTTPMatch(path_prefix="/café")), REST)
NO_KEY = (Permission("deny", HTTPMatch(path_exact="/files/key")), REST)
NO_DELETE = (Permission("deny", HTTPMatch(path_prefix="/admin", methods=("DELETE",))), REST)
TOKEN = JwtRequirement(providers=(ProviderRef("login"),))
ADMIN_WITH_TOKEN = (Permission("allow", HTTPMatch(path_prefix="/admin"), jwt=TOKEN), REST)


def request_for(target: str, headers: dict[str, str] | None = None) -> Request:
    request = Request.of("GET", target, headers)
    request.normalization = RequestNormalization(escaped_slashes=KEEP_UNCHANGED)
    return request


def forwarded(permissions: tuple[Permission, ...], request: Request) -> str | None:
    policy = compile_policy([Intention("web", "api", permissions=permissions)], False)
    decision = policy.decide_request(Identity(service="web"), "api", "api-1", request)
    if not decision.allowed:
        return None
    return request.forward_target if decision.by_path else request.target


@pytest.mark.parametrize(
    ("permissions", "sent", "expected"),
    [
        (PUBLIC, "/public//a?b", "/public//a?b"),
        (PUBLIC, "//public/a", "/public/a"),
        (PUBLIC, "/%70ublic/a", "/public/a"),
        (PUBLIC, "/public/%61", "/public/%61"),
        (PUBLIC, "/public/.", "/public/"),
        (NO_ADMIN, "//host/admin", "/host/admin"),
        (NO_ADMIN, "/a/../admin//../b", "/b"),
        (NO_ADMIN, "/./admin/../b", "/b"),
        (NO_ADMIN, "/a/../b", "/a/../b"),
        (NO_ADMIN, "/a/.." * 17 + "/b", "/b"),
        (NO_ADMIN, "/a/" * 200, "/a" * 200 + "/"),
        (NO_KEY, "/files/../key", "/key"),
        (NO_KEY, "/files/a/%2e%2e/%2e%2e/key", "/key"),
        (NO_KEY, "/files/../a/../key", "/key"),
        (NO_KEY, "/files/..;/key", None),
        (NO_KEY, "/files/..%2Fkey", None),
        (NO_KEY, "/files//host/key", "/files/host/key"),
        (NO_KEY, "/files/a//host/key", "/files/a//host/key"),
        (NO_KEY, "/files/https://host/key", "/files/https://host/key"),
        (NO_ADMIN, "/caf%E9", "/caf%E9"),
        (NO_ADMIN, "/\N{EURO SIGN}", None),
        (NO_CAFE, "/caf%E9", None),
        (ADMIN_WITH_TOKEN, "/admin/../a", "/a"),
        (ADMIN_WITH_TOKEN, "/a//b", "/a//b"),
    ],
    ids=lambda value: value[:40] if isinstance(value, str) else None,
)
def test_the_forwarded_path(permissions: tuple[Permission, ...], sent: str, expected: str | None) -> None:
    assert forwarded(permissions, request_for(sent)) == expected


def test_an_overriding_method_counts_too() -> None:
    assert forwarded(NO_DELETE, request_for("/admin/../a")) == "/admin/../a"
    assert forwarded(NO_DELETE, request_for("/admin/../a", {"X-HTTP-Method-Override": "DELETE"})) == "/a"


def test_the_record_and_an_authorizer_get_only_normalized_paths() -> None:
    assert keys_of(request_for("/a//b")) == [("GET", "/a/b")]
    assert keys_of(request_for("/caf%E9")) == [key_of_start("GET", "/{ambiguous}")]
    assert request_for("//admin/%E9").strict_ambiguity
