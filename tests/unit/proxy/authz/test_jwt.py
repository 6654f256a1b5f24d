"""JWT extraction and verification, and what is forwarded to the app."""

import base64
import json
import time
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from proxy.authz import JwtVerifier, Request
from raftstate.model.rows.jwt import (
    ClaimHeader,
    HeaderLocation,
    JwtForwarding,
    JwtLocation,
    JwtRequirement,
    NamedLocation,
    ProviderRef,
    VerifyClaim,
)
from tests.support.trust.jwt import ASKED, ISSUER, SIGNER, provider, refusal, request, tokens
from tests.support.trust.provider import Signer


def test_each_rejection_gives_its_reason() -> None:
    made = tokens(provider(audiences=("api", "shop")))
    token = SIGNER.token(iss=ISSUER, aud="api")
    made.verify(good := request(token), ASKED)
    assert good.claims["sub"] == "jo"
    for wrong, said in (
        (request(), "this request needs a token: send Authorization: Bearer TOKEN"),
        (request("x"), "the token is not a valid JWT"),
        (request(SIGNER.token(iss="https://evil", aud="api")), "the token's issuer is 'https://evil'"),
        (request(SIGNER.token(iss=ISSUER, aud="else")), "for 'else' (aud), and must be for 'api' or 'shop'"),
        (request(SIGNER.token(iss=ISSUER)), "the token is for nobody (aud)"),
        (
            request(SIGNER.token(iss=ISSUER, aud="api", exp=1000)),
            "it was valid until 1970-01-01 00:16:40",
        ),
        (request(SIGNER.token(iss=ISSUER, aud="api", nbf=2e9)), "the token is not valid before 2033-05-18"),
        (request(SIGNER.token(iss=ISSUER, aud="api", nbf="x")), "the token's nbf claim is not a valid time"),
        (request(Signer().token(iss=ISSUER, aud="api")), "signed by a key that its issuer does not publish (key id "),
        (request(token, "/?access_token=" + SIGNER.token(iss=ISSUER)), "has several tokens"),
        (request("a" * 20_000), "longer than 16384 bytes"),
    ):
        status, text = refusal(made, wrong)
        assert (status, said in text) == (401, True), text


def test_a_public_key_as_hmac_secret_and_algorithm_none_are_rejected() -> None:
    made = tokens()
    claims = {"iss": ISSUER}
    unsigned = jwt.encode(claims, "", "none", {"kid": SIGNER.id})
    head, body, _ = jwt.encode(claims, "x" * 32, "HS256", {"kid": SIGNER.id}).split(".")
    import hashlib
    import hmac

    forged = hmac.digest(SIGNER.pem().encode(), f"{head}.{body}".encode(), hashlib.sha256)
    for token in (unsigned, f"{head}.{body}.{base64.urlsafe_b64encode(forged).decode().rstrip('=')}"):
        assert "is not accepted" in refusal(made, request(token))[1]
    secret = {"kty": "oct", "k": base64.urlsafe_b64encode(b"x" * 32).decode(), "kid": "s"}
    shared = tokens(provider(key_set=json.dumps({"keys": [secret]})))
    assert refusal(shared, request(SIGNER.token(iss=ISSUER)))[0] == 503


@pytest.mark.parametrize(
    ("algorithm", "key"),
    [
        ("PS256", None),
        ("ES256", ec.generate_private_key(ec.SECP256R1())),
        ("ES384", ec.generate_private_key(ec.SECP384R1())),
        ("EdDSA", ed25519.Ed25519PrivateKey.generate()),
    ],
)
def test_signatures_of_every_key_type_are_accepted(algorithm: str, key: Any) -> None:
    signer = Signer(algorithm, key)
    tokens(provider(signer)).verify(request(signer.token(iss=ISSUER)), ASKED)
    changed = signer.token(iss=ISSUER)[:-8] + "AAAAAAAA"
    assert "signature" in refusal(tokens(provider(signer)), request(changed))[1]


def test_claims_are_compared_by_path_in_lists_and_scopes() -> None:
    made = tokens()
    token = SIGNER.token(
        iss=ISSUER, roles=["admin", "dev"], scope="read write", level=3, realm={"on": True}, name="a b"
    )
    for path, value, holds in (
        (("roles",), "admin", True),
        (("roles",), "adm", False),
        (("scope",), "write", True),
        (("name",), "a", False),
        (("level",), "3", True),
        (("realm", "on"), "true", True),
        (("realm", "off"), "true", False),
        (("roles", "admin"), "true", False),
    ):
        asked = (JwtRequirement((ProviderRef("okta", (VerifyClaim(path, value),)),)),)
        if holds:
            made.verify(request(token), asked)
        else:
            status, text = refusal(made, request(token), asked)
            assert (status, f"needs {value!r}" in text) == (403, True), text


def test_any_listed_provider_is_accepted_and_the_closest_failure_is_reported() -> None:
    other = Signer()
    made = tokens(provider(), provider(other, name="google", issuer="https://google"))
    asked = (JwtRequirement((ProviderRef("okta", (VerifyClaim(("sub",), "al"),)), ProviderRef("google"))),)
    made.verify(request(other.token(iss="https://google")), asked)
    assert refusal(made, request(SIGNER.token(iss=ISSUER)), asked)[0] == 403
    both = (*ASKED, JwtRequirement((ProviderRef("google"),)))
    assert refusal(made, request(SIGNER.token(iss=ISSUER)), both)[0] == 401


def test_a_missing_token_may_be_allowed_but_an_invalid_one_is_not() -> None:
    made, asked = tokens(), (JwtRequirement((ProviderRef("okta"),), allow_missing=True),)
    made.verify(request(), asked)
    assert refusal(made, request("x"), asked)[0] == 401


def test_the_app_gets_claims_and_gets_the_token_only_if_forwarding_is_on() -> None:
    forwarding = JwtForwarding(
        "X-Claims", claim_headers=(ClaimHeader("X-User", ("sub",)), ClaimHeader("X-Bad", ("b",)))
    )
    locations = (
        JwtLocation(header=HeaderLocation("X-Token")),
        JwtLocation(query_param=NamedLocation("t")),
        JwtLocation(cookie=NamedLocation("session")),
    )
    made, token = tokens(provider(forwarding=forwarding, locations=locations)), SIGNER.token(iss=ISSUER, b="a\nb")
    for asked, target in (
        (request(target="/p?q=1", x_token=token, x_user="root", cookie="a=b"), b"/p?q=1"),
        (request(target=f"/p?q=1&t={token}", X_User="root", cookie="a=b"), b"/p?q=1"),
        (Request.of("GET", "/p?q=1", {"cookie": f"a=b; session={token}", "X_User": "root"}), b"/p?q=1"),
    ):
        edit = made.verify(asked, ASKED)
        told = dict(edit.headers(asked.headers).fields())
        assert told == {b"cookie": b"a=b", b"x-user": b"jo", b"x-claims": token.split(".")[1].encode()}
        assert edit.target(asked.target.encode()) == target
    kept = tokens(provider(locations=(JwtLocation(header=HeaderLocation("Authorization", "Bearer ", True)),)))
    edit = kept.verify(asked := request(token), ASKED)
    assert edit.headers(asked.headers).fields() == asked.headers.fields()


def test_a_verified_token_is_cached_until_expiry_and_missing_keys_are_requested_once() -> None:
    now = [time.time()]
    made = JwtVerifier(lambda: now[0])
    made.set_providers([provider()])
    token = SIGNER.token(iss=ISSUER, exp=int(now[0]) + 60)
    made.verify(request(token), ASKED)
    asked: list[int] = []
    made.on_unknown_key = lambda: asked.append(1)
    newer = Signer()
    for _ in range(3):
        refusal(made, request(newer.token(iss=ISSUER)))
    assert (asked, made.providers_to_refresh(), made.providers_to_refresh()) == ([1], ("okta",), ())
    made.set_providers([provider(SIGNER, newer)])
    made.verify(request(newer.token(iss=ISSUER)), ASKED)
    now[0] += 91
    assert "has expired" in refusal(made, request(token))[1]
    began = request(token)
    began.in_flight = True
    made.verify(began, ASKED)


def test_the_verified_token_cache_is_bounded() -> None:
    made = tokens(provider(cache_size=2))
    shown = [SIGNER.token(iss=ISSUER, sub=name) for name in "abc"]
    for token in (*shown, shown[0]):
        made.verify(request(token), ASKED)
    held = made._providers["okta"]
    assert list(held._cache) == [shown[2].encode(), shown[0].encode()]
    assert held._cache_bytes == len(shown[2]) + len(shown[0])


def test_a_cached_token_is_checked_against_each_requirement_and_the_current_keys() -> None:
    now = [time.time()]
    made = JwtVerifier(lambda: now[0])
    made.set_providers([provider()])
    token = SIGNER.token(iss=ISSUER, exp=int(now[0]) + 60)
    made.verify(again := request(token), ASKED)
    assert again.claims["sub"] == "jo"
    assert "has several tokens" in refusal(made, Request("GET", "/?access_token=x", again.headers))[1]
    stricter = (JwtRequirement((ProviderRef("okta", (VerifyClaim(("sub",), "al"),)),)),)
    assert refusal(made, request(token), stricter)[0] == 403
    made.set_providers([provider(Signer())])
    assert refusal(made, request(token))[0] == 401
    made.set_providers([provider()])
    made.verify(request(token), ASKED)
    now[0] += 91
    assert "has expired" in refusal(made, request(token))[1]


def test_allow_missing_does_not_admit_a_token_of_a_foreign_issuer() -> None:
    made, optional = tokens(provider()), (JwtRequirement((ProviderRef("okta"),), allow_missing=True),)
    made.verify(request(), optional)
    assert refusal(made, request(SIGNER.token(iss="https://elsewhere")), optional)[0] == 401
