"""Rare decisions: peers, TCP ports, instances, unusable keys, and what a denial says."""

import json

import pytest

from proxy.authz import Decision, Request, compile_policy
from proxy.authz.gateways import TrustedGateways
from proxy.authz.intentions import denied_on_tcp_port
from proxy.authz.jwks import BadSignature, NoSigningKey, read_key_set, verified_claims
from proxy.authz.jwt import JwtRejected
from proxy.authz.jwt_locations import TokenLocation
from proxy.authz.overrides import instance_overrides
from proxy.authz.permission import check_permission
from proxy.authz.reasons import cause_of, peer_cause_of
from proxy.authz.request import plain_path_length
from proxy.message.headers import headers_of
from raftstate.model.proxy.sidecar import CallerTrust, TrustedGateway
from raftstate.model.proxy.traffic import PeerCause
from raftstate.model.rows.intention import (
    ALLOW,
    ALLOW_JWT,
    DENY,
    HeaderMatch,
    HTTPMatch,
    Intention,
    Permission,
    display_action,
)
from raftstate.model.rows.jwt import JwtLocation, JwtRequirement, NamedLocation, ProviderRef
from raftstate.model.values.identity import Identity
from tests.support.trust.jwt import ISSUER, SIGNER, provider, refusal, request, tokens
from tests.support.trust.provider import Signer

WEB = Identity("web")


def test_a_peers_caller_needs_an_intention_that_names_the_peer() -> None:
    rows = [Intention("web", "api", source_peer="eu", action=ALLOW), Intention("*", "api", action=ALLOW)]
    policy = compile_policy(rows, default_allow=True)
    callers = (Identity("web", peer="eu"), Identity("db", peer="eu"), Identity("web", peer="us"))
    assert [policy.decide(caller, "api", "").allowed for caller in callers] == [True, False, False]


def test_http_permissions_deny_a_tcp_port_and_a_denial_has_its_cause() -> None:
    policy = compile_policy([Intention("web", "api", permissions=(Permission(DENY, HTTPMatch("/a")),))], False)
    assert not denied_on_tcp_port(policy.decide(WEB, "api", ""), "admin").allowed
    assert cause_of(None, "admin").port == "admin"
    assert cause_of(policy.decide_request(WEB, "api", "", Request("GET", "/a"))).kind


def test_only_the_instances_that_differ_from_their_service_are_overrides() -> None:
    rows = [
        Intention("web", "api", action=ALLOW),
        Intention("web-1", "api", source_service="web", action=DENY),
        Intention("web-2", "api", source_service="web", action=ALLOW),
        Intention("web", "api-1", destination_service="api", action=DENY),
    ]
    policy = compile_policy(rows, default_allow=False)
    overrides = instance_overrides(policy, rows, WEB, "api", "")
    assert [decision.intention for decision in overrides] == [rows[1], rows[3]]
    assert [decision.reason.split(" => ")[1].split()[0] for decision in overrides] == ["api", "api:api-1"]
    assert instance_overrides(policy, rows, Identity("web", "web-2"), "api", "api-2") == []


def test_a_regex_cannot_also_ignore_case() -> None:
    header = HeaderMatch(name="x", regex="a", ignore_case=True)
    assert "(?i)" in check_permission(Permission(ALLOW, HTTPMatch(header=(header,))))


def test_only_a_normalized_path_takes_the_fast_path() -> None:
    assert [plain_path_length(path) for path in ("/a/b.c/?x=//", "/a//b", "/a/./b", "/a%2f")] == [7, 0, 0, 0]


def test_a_gateways_client_address_is_bounded() -> None:
    headers = headers_of([(b"x-forwarded-for", b"forged, " + b"1" * 100)])
    assert TrustedGateways(CallerTrust((TrustedGateway("web"),))).client_address(WEB, headers) == "1" * 64
    assert TrustedGateways(None).client_address(WEB, headers) == ""


def test_a_key_signs_only_with_its_declared_algorithm() -> None:
    keys = read_key_set(json.dumps({"keys": [SIGNER.jwk() | {"alg": "RS384"}]}))
    with pytest.raises(BadSignature, match="does not match"):
        verified_claims(SIGNER.token().encode(), keys)
    with pytest.raises(NoSigningKey):
        read_key_set(json.dumps({"keys": [SIGNER.jwk() | {"use": "enc"}]}))


def test_a_spiffe_bundle_yields_only_its_keys_for_tokens() -> None:
    bundle = {"keys": [SIGNER.jwk() | {"use": "x509-svid"}, SIGNER.jwk() | {"use": "jwt-svid"}]}
    (key,) = read_key_set(json.dumps(bundle))
    assert key.jwk["use"] == "sig"
    assert verified_claims(SIGNER.token(sub="web").encode(), [key])["sub"] == "web"


def test_a_client_learns_where_to_send_its_token() -> None:
    locations = (JwtLocation(query_param=NamedLocation("t")), JwtLocation(cookie=NamedLocation("t")))
    assert [TokenLocation(item).describe() for item in locations] == ["the query parameter t", "the cookie t"]


def test_of_providers_that_fail_alike_the_first_is_reported() -> None:
    verifier = tokens(provider(), provider(name="other", issuer="https://other"))
    needs = (JwtRequirement((ProviderRef("okta"), ProviderRef("other"))),)
    assert refusal(verifier, request(SIGNER.token(iss="https://third")), needs)[1].endswith(repr(ISSUER))


def test_only_an_unknown_key_asks_for_a_refresh() -> None:
    verifier = tokens()
    for token, providers in ((SIGNER.token(iss=ISSUER, exp=1000), ()), (Signer().token(iss=ISSUER), ("okta",))):
        refusal(verifier, request(token))
        assert verifier.providers_to_refresh() == providers


def test_a_challenge_keeps_what_a_quoted_string_may_contain() -> None:
    (challenge,) = JwtRejected(' ~"\\\n\x7f', 1).reply().headers.values(b"www-authenticate")
    assert challenge.endswith(b"error_description=\" ~''''\"")


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (Intention("web", "api", action=DENY), PeerCause.EXACT_INTENTION),
        (Intention("web", "api", action=DENY, ports=("admin",)), PeerCause.PORTS),
        (None, PeerCause.OTHER_DENIAL),
        (Intention("web", "api", action=ALLOW), PeerCause.OTHER_DENIAL),
        (Intention("*", "api", action=DENY), PeerCause.OTHER_DENIAL),
        (Intention("web", "API", action=DENY), PeerCause.OTHER_DENIAL),
        (Intention("web", "api", action=DENY, source_service="web"), PeerCause.OTHER_DENIAL),
        (Intention("web", "api", action=DENY, destination_service="api"), PeerCause.OTHER_DENIAL),
        (Intention("web", "api", action=DENY, source_peer="eu"), PeerCause.OTHER_DENIAL),
        (Intention("web", "api", action=DENY, permissions=(Permission(DENY),)), PeerCause.OTHER_DENIAL),
    ],
)
def test_a_caller_is_told_of_an_intention_only_if_that_names_just_the_two_services(
    row: Intention | None, cause: PeerCause
) -> None:
    assert peer_cause_of(Decision(False, row, "denied"), "web", "api") == cause


def test_only_the_target_of_a_connect_to_a_host_is_no_path() -> None:
    assert (Request("CONNECT", "db:5432").path, Request("CONNECT", "db:5432").ambiguity) == ("", "")
    assert Request("CONNECT", "/public/../admin").path == "/admin"
    assert Request("GET", "db:5432").ambiguity


def test_an_allow_that_needs_a_jwt_is_shown_as_an_allow() -> None:
    assert [display_action(action) for action in (ALLOW_JWT, ALLOW, DENY, "")] == [ALLOW, ALLOW, DENY, ""]
