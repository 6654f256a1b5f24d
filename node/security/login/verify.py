"""Verifies a token's signature, issuer, audience and validity period. Pure; PyJWT does the cryptography.

Source: Consul's ``internal/go-sso/oidcauth`` for the rules, RFC 7519 for the claims.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import jwt
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from node.errors import Refused
from proxy.authz.jwks import BadKeySet, signing_keys
from raftstate.model.rows.auth_method import MethodConfig
from raftstate.model.values import pem
from raftstate.model.values.durations import stored_duration_s

SIGNING_ALGORITHMS = ("RS256", "RS384", "RS512", "ES256", "ES384", "ES512", "PS256", "PS384", "PS512")
"""The algorithms allowed in ``JWTSupportedAlgs``: asymmetric signatures only, never a shared secret."""
_ALL_ALGORITHMS = (*SIGNING_ALGORITHMS, "EdDSA")
TOKEN_CHARS_MAX = 16 * 1024
DEFAULT_LEEWAY_S = 150.0
"""The assumed lifetime of a token that has no expiry (``exp``) or no start time (``nbf``, ``iat``)."""
DEFAULT_SKEW_S = 60.0
_ISSUER_SPELLINGS = {"https://accounts.google.com": ("https://accounts.google.com", "accounts.google.com")}
"""Google omits the scheme in some of its tokens."""


class BadToken(Refused):
    """The bearer token is invalid; the message gives the reason."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"Permission denied: the bearer token was rejected: {reason}", http_status=403)


class UnknownKey(BadToken):
    """None of the known keys has signed the token."""

    def __init__(self) -> None:
        super().__init__("it is not signed by a known key")


def pem_key(text: str) -> Any:
    """Return the public key of a PEM text, which may be a certificate. Raises Refused."""
    data = pem.normalized(text.encode())
    try:
        if b"BEGIN CERTIFICATE" in data:
            return x509.load_pem_x509_certificate(data).public_key()
        return load_pem_public_key(data)
    except ValueError, TypeError:
        raise Refused("it is neither a public key nor a certificate in PEM format") from None


def keys_of(document: dict[str, Any]) -> list[tuple[str, Any]]:
    """Return the ids and public keys of a JSON Web Key Set. Raises Refused if it has no signing key."""
    try:
        return [(key.id, key.key) for key in signing_keys(document)]
    except BadKeySet as error:
        raise Refused(str(error), http_status=502) from None


def key_id(token: str) -> str:
    """Return the ID of the key that signed a token, or "". Raises BadToken."""
    if len(token) > TOKEN_CHARS_MAX:
        raise BadToken(f"it is longer than {TOKEN_CHARS_MAX} characters")
    try:
        return str(jwt.get_unverified_header(token).get("kid") or "")
    except jwt.PyJWTError as error:
        raise BadToken(f"it is not a JSON Web Token: {error}") from None


def verify_token(
    token: str,
    keys: Iterable[Any],
    config: MethodConfig,
    *,
    algorithms: Sequence[str] = (),
    issuer: str = "",
    client_id: str = "",
    strict: bool = True,
    now_s: float,
) -> dict[str, Any]:
    """Return the claims of a token that one of these public keys signed. Raises BadToken, UnknownKey.

    ``algorithms``: those that the provider advertises, if any. ``client_id`` must be among the token's audiences.
    With ``strict``, a token that has an audience is rejected unless ``BoundAudiences`` is set.
    """
    skew_s = _leeway_s(config.clock_skew_leeway, DEFAULT_SKEW_S)
    allowed = (
        config.jwt_supported_algs
        or [algorithm for algorithm in algorithms if algorithm in _ALL_ALGORITHMS]
        or _ALL_ALGORITHMS
    )
    bound = config.bound_audiences
    failure: jwt.PyJWTError | None = None
    for key in keys:
        try:
            claims = jwt.decode(
                token,
                key,
                algorithms=list(allowed),
                audience=list(bound) or None,
                issuer=_ISSUER_SPELLINGS.get(issuer, issuer or None),
                leeway=skew_s,
                options={"verify_aud": bool(bound) or strict},
            )
        except jwt.InvalidSignatureError, jwt.InvalidKeyError, TypeError, AttributeError:
            continue  # signed by another key, possibly of another type
        except jwt.PyJWTError as error:
            failure = error
            continue
        _check_audience(claims, client_id)
        _check_time(claims, config, skew_s, now_s)
        return claims
    raise BadToken(str(failure)) if failure is not None else UnknownKey()


def signed_claims(userinfo: bytes, keys: Iterable[Any]) -> dict[str, Any]:
    """Return the claims of a userinfo response that one of these keys signed. Raises Refused.

    Unlike a bearer token, it comes straight from the provider, so it needs no audience and no lifetime.
    """
    for key in keys:
        with suppress(jwt.PyJWTError, TypeError, AttributeError):  # another key, possibly of another type
            return jwt.decode(userinfo, key, _ALL_ALGORITHMS, options={"verify_aud": False}, leeway=DEFAULT_SKEW_S)
    raise Refused("the userinfo response is not a valid JWT that the provider has signed", http_status=502)


def _check_audience(claims: dict[str, Any], client_id: str) -> None:
    audience = claims.get("aud")
    if client_id and client_id not in (audience if isinstance(audience, list) else [audience]):
        raise BadToken("it was issued for another client")


def _check_time(claims: dict[str, Any], config: MethodConfig, skew_s: float, now_s: float) -> None:
    """Limit the lifetime of a token without a start or an expiry; PyJWT has checked the times that it does have."""
    start = claims.get("nbf") or claims.get("iat") or 0
    end = claims.get("exp") or 0
    if not start and not end:
        raise BadToken("it has no iat, nbf or exp claim")
    if not end:
        latest = max(float(claims.get("nbf") or 0), float(claims.get("iat") or 0))
        if now_s - skew_s > latest + _leeway_s(config.expiration_leeway, DEFAULT_LEEWAY_S):
            raise BadToken("it has no exp claim, and was issued too long ago (ExpirationLeeway)")
    elif not start and now_s + skew_s < float(end) - _leeway_s(config.not_before_leeway, DEFAULT_LEEWAY_S):
        raise BadToken("it has no iat or nbf claim, and expires too far in the future (NotBeforeLeeway)")


def _leeway_s(provided: str | int, default_s: float) -> float:
    """Return the leeway in seconds: 0 means the default, and a negative value means none. Raises ValueError."""
    seconds = stored_duration_s(provided)
    return default_s if seconds == 0 else max(seconds, 0.0)
