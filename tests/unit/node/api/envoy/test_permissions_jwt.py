"""Which JWTs Envoy is told to verify, and which requests its RBAC then admits."""

import json
import re
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest
from google.protobuf.struct_pb2 import Struct

from node.api.envoy import jwt, rbac, token_hints
from node.api.envoy.permissions import first_match_rules
from proxy.authz import Request, compile_policy
from proxy.authz.claims import claim_at, claims_error
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission, with_jwt
from raftstate.model.rows.jwt import (
    ClaimHeader,
    HeaderLocation,
    JwtForwarding,
    JwtLocation,
    JwtRequirement,
    NamedLocation,
    ProviderRef,
    SidecarJwtProvider,
    VerifyClaim,
)
from raftstate.model.values.identity import Identity
from tests.support.envoy.xds import admits, make_snapshot
from tests.support.trust.jwt import ISSUER, JWT, SIGNER, tokens

WEB = Identity("web")
MISSING = {"failure": {"message": "Jwt is missing"}}
EXPIRED = {"failure": {"message": "Jwt is expired"}}


def verified(**claims: Any) -> dict:
    """Return what Envoy's JWT filter stores for a valid token."""
    return {"header:okta": {"alg": "RS256"}, "claims:okta": claims}


def matches(matcher: dict, value: Any) -> bool:
    match matcher:
        case {"present_match": True}:
            return value is not None
        case {"or_match": {"value_matchers": matchers}}:
            return any(matches(item, value) for item in matchers)
        case {"list_match": {"one_of": inner}}:
            return isinstance(value, list) and any(matches(inner, item) for item in value)
        case {"string_match": {"safe_regex": {"regex": regex}}}:
            return isinstance(value, str) and bool(re.fullmatch(regex, value))
        case {"bool_match": expected}:
            return value is expected
        case {"string_match": {"exact": expected}} | {"double_match": {"exact": expected}}:
            return value == expected
    raise AssertionError(matcher)


def decided(rule: Any, metadata: dict) -> Any:
    """Replace each condition on the JWT filter's metadata with its result."""
    match rule:
        case {"sourced_metadata": {"metadata_matcher": {"filter": jwt.FILTER, "path": path, "value": matcher}}}:
            return {"any": matches(matcher, claim_at(metadata, [step["key"] for step in path]))}
        case dict():
            return {name: decided(value, metadata) for name, value in rule.items()}
        case list():
            return [decided(item, metadata) for item in rule]
    return rule


def policies(row: Intention, metadata: dict, known: str = "okta") -> dict:
    snapshot = make_snapshot(row, jwt_providers=(SidecarJwtProvider(known),))
    return decided(rbac.access(snapshot).policies, metadata)


def requiring(requirement: JwtRequirement) -> Intention:
    return with_jwt(Intention("web", "backend", action="allow"), requirement)


def permitting(*permissions: Permission) -> Intention:
    return with_jwt(Intention("web", "backend", permissions=permissions), None)


@pytest.mark.parametrize(("optional", "known"), list(product((False, True), ("okta", "other"))))
def test_a_missing_token_passes_only_if_it_is_optional_and_envoy_looks_for_it(optional: bool, known: str) -> None:
    requirement = JwtRequirement((ProviderRef("okta", (VerifyClaim(("role",), "ops"),)),), allow_missing=optional)
    for row in (requiring(requirement), permitting(Permission("allow", jwt=requirement))):
        states = (verified(role="ops"), verified(role="dev"), EXPIRED, MISSING)
        verdicts = [admits(policies(row, state, known), WEB) for state in states]
        assert verdicts == [True, False, False, optional and known == "okta"]


def test_both_proxies_compare_claims_alike() -> None:
    values = ("ops", "dev ops", "devops", ["dev", "ops"], True, False, 7, 8, None)
    for name, wanted, value in product(("role", "scope"), ("ops", "true", "false", "7"), values):
        reference = ProviderRef("okta", (VerifyClaim(("user", name), wanted),))
        claims = {"user": {name: value}}
        admitted = admits(policies(requiring(JwtRequirement((reference,))), verified(**claims)), WEB)
        assert admitted == (not claims_error(reference, claims)), (wanted, claims)


def allow(*methods: str, path: str = "", token: bool = False) -> Permission:
    return Permission("allow", HTTPMatch(path_prefix=path, methods=methods), JWT if token else None)


GUARDED_GET = allow("GET", path="/a/", token=True)


@pytest.mark.parametrize(
    "permissions",
    [
        (allow(path="/a/", token=True), allow()),
        (GUARDED_GET, allow()),
        (GUARDED_GET, allow("GET", "HEAD")),
        (GUARDED_GET, allow("HEAD")),
        (allow("POST"), GUARDED_GET, allow()),
        (allow("HEAD", path="/a/b"), GUARDED_GET, allow()),
        (allow("GET", path="/a/b"), GUARDED_GET, allow()),
        (GUARDED_GET, allow(path="/a/b"), allow("HEAD")),
        (Permission("deny", HTTPMatch(path_prefix="/a/b", methods=("GET",))), GUARDED_GET, allow()),
        (Permission("allow", HTTPMatch(header=(HeaderMatch("x-role", exact="ops", invert=True),)), JWT), allow()),
        (Permission("allow", HTTPMatch(header=(HeaderMatch("x-role", present=True, invert=True),)), JWT), allow()),
    ],
)
def test_both_proxies_require_a_token_for_the_same_requests(permissions: tuple[Permission, ...]) -> None:
    row = permitting(*permissions)
    policy = compile_policy([row], False, tokens())
    for headers, metadata in (({}, MISSING), ({"authorization": f"Bearer {SIGNER.token(iss=ISSUER)}"}, verified())):
        compiled = policies(row, metadata)
        for method, path in product(("GET", "HEAD", "POST"), ("/a/", "/a/b", "/c", "/a;x/b", "/A/b", "/a", "/a.js")):
            sent = Request.of(method, path, headers)
            allowed = policy.decide_request(WEB, "backend", "", sent).allowed
            may_be_stricter = allowed and ";" in path and method == "HEAD"
            assert may_be_stricter or admits(compiled, WEB, sent) == allowed, (sent, metadata)


@pytest.mark.parametrize(
    ("permissions", "is_needed"),
    [
        ((GUARDED_GET, allow()), True),
        ((GUARDED_GET, allow("HEAD")), True),
        ((GUARDED_GET, allow("POST")), False),
        ((allow("GET", path="/a/"), allow()), False),
        ((allow("POST", token=True), allow()), False),
    ],
)
def test_head_gets_a_condition_only_if_it_could_bypass_the_token_of_get(permissions: tuple, is_needed: bool) -> None:
    (rule,) = first_match_rules(permissions)
    _matches, _method, *for_head = rule["and_rules"]["rules"]
    assert bool(for_head) == is_needed


def configured(**fields: Any) -> dict:
    return jwt.authn_config([SidecarJwtProvider("okta", **fields)])["providers"]["okta"]


def test_envoy_looks_for_a_token_in_each_location_and_records_a_failure() -> None:
    config = configured(
        locations=(
            JwtLocation(header=HeaderLocation("X-Token", "jwt ", forward=True)),
            JwtLocation(query_param=NamedLocation("query")),
            JwtLocation(cookie=NamedLocation("cookie")),
        ),
        cache_size=7,
    )
    assert [header["value_prefix"] for header in config["from_headers"]] == ["jwt ", "JWT ", "Jwt "]
    assert (config["from_params"], config["from_cookies"], config["forward"]) == (["query"], ["cookie"], True)
    assert (config["failed_status_in_metadata"], config["jwt_cache_config"]) == ("failure", {"jwt_cache_size": 7})


def test_envoy_never_gets_a_symmetric_key_or_an_empty_key_set() -> None:
    for given, expected in ((["oct", "RSA"], ["RSA"]), (["oct"], ["EC"])):
        config = configured(key_set=json.dumps({"keys": [{"kty": kind} for kind in given]}))
        assert [key["kty"] for key in json.loads(config["local_jwks"]["inline_string"])["keys"]] == expected


@pytest.mark.parametrize(
    ("issuers", "kept"), [([""], ""), (["a", "b"], ""), (["a", "a", "b"], "01"), (["a", ""], "01")]
)
def test_every_provider_sees_a_token_that_it_may_accept(issuers: list[str], kept: str) -> None:
    config = jwt.authn_config(SidecarJwtProvider(str(number), issuer) for number, issuer in enumerate(issuers))
    assert [name for name, item in config["providers"].items() if item.get("forward")] == list(kept)
    assert list(config["rules"][0]["requires"]) == ["requires_all" if len(issuers) > 1 else "requires_any"]


def test_only_a_recorded_failure_turns_a_denial_into_a_401_and_is_reported() -> None:
    for reply in jwt.unauthorized_replies():
        _, failed = reply["filter"]["and_filter"]["filters"]
        assert (reply["status_code"], failed["metadata_filter"]["match_if_key_not_found"]) == (401, False)
    logged = SimpleNamespace(filter_metadata={jwt.FILTER: Struct()})
    assert jwt.failure(logged) == ""
    logged.filter_metadata[jwt.FILTER].update({"failure": {"message": "x" * 300}})
    assert jwt.failure(logged) == "x" * 200


def test_a_valid_token_lifts_no_denial_and_a_lost_requirement_admits_nobody() -> None:
    for action, requirement in (("deny", JWT), ("allow-jwt", None)):
        row = Intention("web", "backend", action=action, jwt=requirement)
        assert not admits(policies(row, verified()), WEB)
        assert not compile_policy([row], True).decide(WEB, "backend", "").allowed


def test_a_token_is_asked_for_only_if_one_could_lift_the_denial() -> None:
    is_admin = (HeaderMatch("X_Role", exact="admin"),)
    own = permitting(
        Permission("deny", HTTPMatch(path_prefix="/closed")),
        Permission("allow", HTTPMatch(path_prefix="/admin", header=is_admin), jwt=JWT),
        Permission("allow", HTTPMatch(path_prefix="/user", methods=("GET",)), jwt=JWT),
    )
    others = with_jwt(Intention("*", "backend", action="allow"), JWT), Intention("job", "backend", action="deny")
    provider = SidecarJwtProvider("okta", forwarding=JwtForwarding(claim_headers=(ClaimHeader("x-role", ("role",)),)))
    snapshot = make_snapshot(own, *others, jwt_providers=(provider,))

    def is_hinted(caller: str, line: str, state: dict = MISSING) -> bool:
        configs = (token_hints.filter_config(chain, rbac.decisions(snapshot), snapshot) for chain in (caller, ""))
        request = Request.of(*line.split())
        (result,) = {admits(decided(item["rules"]["policies"], state), Identity(caller), request) for item in configs}
        return result

    lines = ("GET /closed", "GET /admin", "GET /user", "PUT /user", "GET /other")
    assert [line for line in lines if is_hinted("web", line)] == ["GET /admin", "GET /user"]
    assert [is_hinted("shop", "GET /", state) for state in (MISSING, EXPIRED, verified())] == [True, True, False]
    assert not is_hinted("job", "GET /")
