"""Permissions match on the claims of verified JWTs."""

import itertools
import time
from typing import Any

import pytest

from proxy.authz import Decision, JwtVerifier, compile_policy
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission, with_jwt
from raftstate.model.rows.jwt import ClaimHeader, HeaderLocation, JwtForwarding, JwtLocation, JwtRequirement
from raftstate.model.values.identity import Identity
from tests.support.trust.jwt import ISSUER, JWT, SIGNER, provider, request, tokens
from tests.support.trust.provider import Signer

ROLE = JwtForwarding(claim_headers=(ClaimHeader("X-Role", ("role",)),))
OKTA = provider(forwarding=ROLE, refreshes=1)
PARTNER = provider(name="partner", forwarding=ROLE, locations=(JwtLocation(HeaderLocation("x-partner")),))
NO_GUESTS = (
    Permission("deny", HTTPMatch(methods=("DELETE",), header=(HeaderMatch("x-role", exact="guest"),))),
    Permission("deny", HTTPMatch(path_prefix="/admin", header=(HeaderMatch("x-role", exact="guest"),))),
    Permission("allow", HTTPMatch(path_prefix="/")),
)
ONLY_ADMINS = (Permission("allow", HTTPMatch(header=(HeaderMatch("X_Role", exact="admin"),))),)


def token(role: str, signer: Signer = SIGNER, **claims: Any) -> str:
    return signer.token(iss=ISSUER, role=role, **claims)


def decide(
    permissions: tuple[Permission, ...],
    *arguments: str,
    jwt: JwtRequirement | None = JWT,
    verifier: JwtVerifier | None = None,
    **headers: str,
) -> Decision:
    intention = with_jwt(Intention("web", "api", permissions=permissions), jwt)
    policy = compile_policy([intention], False, verifier or tokens(OKTA, PARTNER))
    return policy.decide_request(Identity("web"), "api", "", request(*arguments, **headers))


@pytest.mark.parametrize("jwt", [JWT, None])
def test_a_deny_and_an_allow_match_a_verified_claim(jwt: JwtRequirement | None) -> None:
    for permissions in NO_GUESTS, ONLY_ADMINS:
        assert not decide(permissions, token("guest"), "/admin", jwt=jwt).allowed
        assert decide(permissions, token("admin"), "/admin", jwt=jwt).allowed
    assert not decide(NO_GUESTS, token("guest"), jwt=jwt, x_http_method_override="DELETE").allowed
    assert not decide(ONLY_ADMINS, token("admin", Signer()), jwt=jwt).allowed


def test_a_verified_claim_replaces_the_header_of_a_gateway() -> None:
    assert not decide(ONLY_ADMINS, token("guest"), x_role="admin").allowed
    assert decide(ONLY_ADMINS, jwt=None, x_role="admin").allowed


def test_only_the_intentions_own_provider_counts_if_it_sets_the_header() -> None:
    assert not decide(ONLY_ADMINS, SIGNER.token(iss=ISSUER), x_partner=token("admin")).allowed
    assert not decide(NO_GUESTS, token("guest"), "/admin", x_partner=token("admin")).allowed


def test_a_request_that_lacks_only_its_token_gets_401() -> None:
    reply = decide(ONLY_ADMINS).jwt_reply
    assert reply is not None
    assert reply.status == 401
    assert decide(ONLY_ADMINS, token("guest")).jwt_reply is None
    closed = (*NO_GUESTS[:2], Permission("deny", HTTPMatch(path_prefix="/closed")), *ONLY_ADMINS)
    assert decide(closed, "", "/closed").jwt_reply is None
    assert decide(closed, "", "/other").jwt_reply is not None


@pytest.mark.parametrize("jwt", [JWT, None])
def test_a_request_waits_for_a_new_key_before_it_is_denied(jwt: JwtRequirement | None) -> None:
    assert decide(ONLY_ADMINS, token("admin", Signer()), jwt=jwt).key_wait is not None


def test_a_token_that_becomes_valid_during_the_decision_is_not_accepted() -> None:
    start = time.time()
    verifier = JwtVerifier(itertools.count(start, 1000).__next__)
    verifier.set_providers([OKTA])
    assert not decide(
        NO_GUESTS, token("guest", nbf=start + 500, exp=start + 10**6), "/admin", verifier=verifier
    ).allowed
