"""JWT verification for logins: signature, issuer, audience and validity period."""

import time
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from node.errors import Refused
from node.security.login.verify import BadToken, key_id, keys_of, pem_key, verify_token
from raftstate.model.rows.auth_method import MethodConfig
from tests.support.trust.provider import Signer

SIGNER, OTHER = Signer(), Signer()
PLAIN = MethodConfig()


def check(token: str, config: MethodConfig = PLAIN, **options: Any) -> dict[str, Any]:
    keys = [pem_key(one.pem()) for one in (OTHER, SIGNER)]
    return verify_token(token, keys, config, now_s=time.time(), **options)


def test_a_signed_token_gives_its_claims() -> None:
    assert check(SIGNER.token(team="eng"))["team"] == "eng"
    assert key_id(SIGNER.token()) == SIGNER.id


@pytest.mark.parametrize(
    ("claims", "reason"),
    [
        ({"exp": 1000}, "expired"),
        ({"nbf": 2**33}, "not yet valid"),
        ({"iat": 2**33}, "not yet valid"),
        ({"iat": None, "exp": None}, "no iat, nbf or exp"),
        ({"iat": 1000, "exp": None}, "issued too long ago"),
        ({"iat": None, "exp": 2**33}, "expires too far"),
        ({"aud": "somebody"}, "audience"),
        ({"iss": "somebody"}, "issuer"),
    ],
)
def test_an_invalid_token_is_rejected_with_the_reason(claims: dict[str, Any], reason: str) -> None:
    with pytest.raises(BadToken, match=f"(?i){reason}") as caught:
        check(SIGNER.token(**{"iss": "us"} | claims), issuer="us")
    assert caught.value.http_status == 403


def test_other_keys_and_shared_secrets_are_rejected() -> None:
    with pytest.raises(BadToken, match="not signed by a known key"):
        check(Signer().token())
    now = int(time.time())
    for algorithm, key in (("HS256", "x" * 32), ("none", None)):
        with pytest.raises(BadToken):
            check(jwt.encode({"iat": now, "exp": now + 60}, key, algorithm))  # type: ignore[arg-type]
    head, body, _ = SIGNER.token().split(".")
    with pytest.raises(BadToken):
        check(f"{head}.{body}.")
    for text in ("", "a", "a.b.c", "x" * 20_000):
        with pytest.raises(BadToken):
            key_id(text)


def test_leeways_audiences_and_algorithms_come_from_the_auth_method() -> None:
    late = SIGNER.token(exp=int(time.time()) - 90)
    with pytest.raises(BadToken):
        check(late)
    check(late, MethodConfig(clock_skew_leeway="2m"))
    with pytest.raises(BadToken):
        check(SIGNER.token(exp=int(time.time()) - 5), MethodConfig(clock_skew_leeway=-1))
    check(SIGNER.token(aud=["a", "b"]), MethodConfig(bound_audiences=("b", "c")))
    with pytest.raises(BadToken, match="aud"):
        check(SIGNER.token(), MethodConfig(bound_audiences=("b",)))
    check(SIGNER.token(aud="anybody"), strict=False)
    with pytest.raises(BadToken, match="another client"):
        check(SIGNER.token(aud="anybody"), strict=False, client_id="us")
    with pytest.raises(BadToken):
        check(SIGNER.token(), MethodConfig(jwt_supported_algs=("ES256",)))


def test_other_key_types_are_supported() -> None:
    for signer in (
        Signer("ES256", ec.generate_private_key(ec.SECP256R1())),
        Signer("EdDSA", ed25519.Ed25519PrivateKey.generate()),
        Signer("PS256"),
    ):
        keys = [pem_key(OTHER.pem()), pem_key(signer.pem())]
        assert verify_token(signer.token(), keys, PLAIN, now_s=time.time())["sub"] == "jo"
        ((id, key),) = keys_of({"keys": [signer.jwk()]})
        assert id == signer.id
        assert verify_token(signer.token(), [key], PLAIN, now_s=time.time())["sub"] == "jo"


def test_a_key_set_without_a_public_key_for_signatures_is_refused() -> None:
    secret = {"kty": "oct", "k": "c2VjcmV0", "kid": "a"}
    for document in ({}, {"keys": []}, {"keys": 1}, {"keys": [1]}, {"keys": [secret]}, {"keys": [{"kty": "?"}]}):
        with pytest.raises(Refused, match="key set"):
            keys_of(document)
    with pytest.raises(Refused, match="PEM"):
        pem_key("not a key")
