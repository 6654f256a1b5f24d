"""JSON Web Key Sets and JWT signature verification, using PyJWT for the cryptography.

Sources: RFC 7515 (signatures), RFC 7517 (key sets), RFC 8725 (best practices).
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
lazy import jwt  # it uses 2 MiB

from raftstate.model.values.private_keys import JWK_PRIVATE_MEMBERS

TOKEN_BYTES_MAX = 16 * 1024
RSA_ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
EC_ALGORITHMS = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}
OKP_ALGORITHMS = "EdDSA"
"""The algorithms for each key type. Only asymmetric ones are accepted: never HMAC, and never ``none``."""
SPIFFE_USE = "jwt-svid"
"""The ``use`` of the keys in a SPIFFE bundle that sign JWTs."""
_SKIP_CLAIM_CHECKS: Any = dict.fromkeys(
    ("verify_exp", "verify_nbf", "verify_iat", "verify_aud", "verify_iss", "verify_sub", "verify_jti"), False
)


class BadKeySet(ValueError):
    """A document cannot be used as a key set."""


class NoSigningKey(BadKeySet):
    """A well-formed key set has no usable key, which means that its issuer has revoked them all."""


class BadSignature(ValueError):
    """The token is malformed or not signed by a known key. With ``unknown_key``, refreshing the keys may help."""

    def __init__(self, text: str, *, unknown_key: bool = False) -> None:
        super().__init__(text)
        self.unknown_key = unknown_key


class SigningKey(msgspec.Struct, frozen=True):
    """A public key."""

    id: str
    algorithms: tuple[str, ...]
    """The algorithms that it may be used with."""
    key: Any
    jwk: Mapping[str, Any]
    """The public fields of its JWK."""


def signing_keys(document: Mapping[str, Any]) -> list[SigningKey]:
    """Return the public signing keys of a JSON Web Key Set. Raises BadKeySet, NoSigningKey.

    Unusable keys are skipped (RFC 7517, section 5).
    """
    members = document.get("keys", "")
    if not isinstance(members, list | None):  # Go encodes an empty list as null
        raise BadKeySet('invalid key set: it has no "keys" list')
    keys = [key for member in members or () if (key := _signing_key(member)) is not None]
    if not keys:
        raise NoSigningKey("the key set has no public signing key")
    return keys


def read_key_set(text: str) -> list[SigningKey]:
    """Parse a key set from JSON. Raises BadKeySet, NoSigningKey."""
    try:
        document = msgspec.json.decode(text, type=dict[str, Any])
    except ValueError, RecursionError:
        raise BadKeySet("the key set is not a JSON object") from None
    return signing_keys(document)


def _signing_key(member: Any) -> SigningKey | None:
    if not isinstance(member, dict) or member.get("use") not in (None, "sig", SPIFFE_USE):
        return None
    public_fields = {name: value for name, value in member.items() if name not in JWK_PRIVATE_MEMBERS}
    if "use" in public_fields:
        public_fields["use"] = "sig"  # the only one that every proxy knows
    try:
        jwk = jwt.PyJWK(public_fields)
    except jwt.PyJWTError, TypeError, AttributeError, ValueError, KeyError:
        return None
    algorithms = _algorithms(jwk, public_fields.get("alg"))
    return SigningKey(jwk.key_id or "", algorithms, jwk.key, public_fields) if algorithms else None


def _algorithms(jwk: Any, declared: object) -> tuple[str, ...]:
    if jwk.key_type == "RSA":
        supported: tuple[str, ...] = RSA_ALGORITHMS
    elif jwk.key_type == "EC":
        supported = (EC_ALGORITHMS.get(jwk.key.curve.name, ""),)
    else:
        supported = (OKP_ALGORITHMS,) if jwk.key_type == "OKP" else ()
    return tuple(item for item in supported if item and declared in (None, item))


def claims_of(token: bytes) -> dict[str, Any]:
    """Return a token's claims without verifying its signature. Raises BadSignature if it is malformed."""
    if len(token) > TOKEN_BYTES_MAX:
        raise BadSignature(f"the token is longer than {TOKEN_BYTES_MAX} bytes")
    try:
        claims: dict[str, Any] = jwt.decode(token, options={"verify_signature": False} | _SKIP_CLAIM_CHECKS)
    except jwt.PyJWTError, ValueError, RecursionError:
        raise BadSignature("the token is not a valid JWT") from None
    return claims


def key_id_of(token: bytes) -> str:
    """Return the key ID (``kid``) of a well-formed token, truncated to 200 characters; empty if it has none."""
    return str(jwt.get_unverified_header(token).get("kid") or "")[:200]


def verified_claims(token: bytes, keys: Sequence[SigningKey]) -> dict[str, Any]:
    """Return the claims of a token signed by one of these keys. Raises BadSignature.

    Times, issuer and audience are not checked.
    """
    try:
        header = jwt.get_unverified_header(token)
    except jwt.PyJWTError, ValueError, RecursionError:
        raise BadSignature("the token is not a valid JWT") from None
    algorithm, id = str(header.get("alg"))[:40], str(header.get("kid") or "")
    if algorithm not in (*RSA_ALGORITHMS, *EC_ALGORITHMS.values(), OKP_ALGORITHMS):
        raise BadSignature(f"the token's algorithm {algorithm!r} is not accepted: sign it with RS256 or ES256")
    if "crit" in header:
        raise BadSignature("the token requires unsupported extensions (crit)")
    candidates = [key for key in keys if not id or key.id in ("", id)]
    for candidate in candidates:
        if algorithm in candidate.algorithms:
            try:
                claims: dict[str, Any] = jwt.decode(
                    token, candidate.key, algorithms=[algorithm], options=_SKIP_CLAIM_CHECKS
                )
            except jwt.PyJWTError, ValueError, TypeError, RecursionError:
                continue  # try the next key
            return claims
    if id and not candidates:
        text = f"the token is signed by a key that its issuer does not publish (key id {id[:80]!r})"
        raise BadSignature(text, unknown_key=True)
    raise BadSignature("the token's signature does not match any key that its issuer publishes", unknown_key=not id)
