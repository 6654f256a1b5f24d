"""Validates an auth method for its type. Pure.

Source: Consul's ``internal/go-sso/oidcauth/config.go``.
"""

from typing import Any

import msgspec

from node.errors import BadRequest, Refused
from node.security.login.fetch import checked_url, tls_context_for
from node.security.login.kubernetes import api_server_url
from node.security.login.verify import SIGNING_ALGORITHMS, pem_key
from raftstate.model.rows.auth_method import GLOBAL, JWT, KUBERNETES, LOCAL, OIDC, TYPES, AuthMethod, MethodConfig
from raftstate.model.values.durations import format_duration, input_duration_s
from raftstate.model.values.pod_identity import parse_account, pin_problem

TTL_MIN_S = 60.0
TTL_MAX_S = 24 * 3600.0
"""Consul's range for a token's TTL."""
_JWT_ONLY = (
    "JWKSURL", "JWKSCACert", "JWTValidationPubKeys", "BoundIssuer", "ExpirationLeeway", "NotBeforeLeeway",
    "ClockSkewLeeway",
)  # fmt: skip
_OIDC_ONLY = (
    "OIDCClientID",
    "OIDCClientSecret",
    "OIDCScopes",
    "OIDCACRValues",
    "OIDCClientUsePKCE",
    "AllowedRedirectURIs",
)
_KUBERNETES_FIELDS = ("Host", "CACert", "Audiences", "NodePrefix", "TLSServerName", "Namespaces")
_SOURCES = ("JWTValidationPubKeys", "JWKSURL", "OIDCDiscoveryURL")


def check_method(method: AuthMethod, *, has_secret: bool) -> None:
    """Raise BadRequest for a method that nobody could log in with.

    ``has_secret`` is whether it has an OIDCClientSecret or a ServiceAccountJWT.
    """
    try:
        _check(method, has_secret=has_secret)
    except (Refused, ValueError) as error:
        raise BadRequest(f"Invalid Auth Method: {error}") from None


def _check(method: AuthMethod, *, has_secret: bool) -> None:
    if method.type not in TYPES:
        raise ValueError(f"Type should be one of {', '.join(TYPES)}, not {method.type[:40]!r}")
    if method.token_locality not in ("", LOCAL, GLOBAL):
        raise ValueError("TokenLocality should be one of 'local' or 'global'")
    if method.max_token_ttl_s and not TTL_MIN_S <= method.max_token_ttl_s <= TTL_MAX_S:
        raise ValueError(f"MaxTokenTTL {format_duration(method.max_token_ttl_s)} must be between 1m and 24h")
    config = method.config
    if method.type == KUBERNETES:
        _check_kubernetes(config, has_secret=has_secret)
        return
    provided: dict[str, Any] = msgspec.to_builtins(config) | ({"OIDCClientSecret": True} if has_secret else {})
    for name in (*(_JWT_ONLY if method.type == OIDC else _OIDC_ONLY), *_KUBERNETES_FIELDS):
        if name in provided:
            raise ValueError(f"{name!r} must not be set for type {method.type!r}")
    if method.type == JWT:
        if sum(name in provided for name in _SOURCES) != 1:
            raise ValueError(f"exactly one of {', '.join(_SOURCES)} must be set for type {JWT!r}")
    else:
        for name in ("OIDCDiscoveryURL", "OIDCClientID", "OIDCClientSecret", "AllowedRedirectURIs"):
            if name not in provided:
                raise ValueError(f"{name!r} must be set for type {OIDC!r}")
    _check_values(config)


def _check_kubernetes(config: MethodConfig, *, has_secret: bool) -> None:
    provided = msgspec.to_builtins(config)
    for name in provided:
        if name not in _KUBERNETES_FIELDS:
            raise ValueError(f"{name!r} must not be set for type {KUBERNETES!r}")
    for name, value in (("Host", config.host), ("CACert", config.ca_cert), ("ServiceAccountJWT", has_secret)):
        if not value:
            raise ValueError(f"Config.{name} is required for type {KUBERNETES!r}")
    for namespace, pins in config.namespaces.items():
        if not all(parse_account(f"{namespace}/{account}") for account in ("default", *pins)):
            raise ValueError(f"Namespaces: {namespace[:80]!r} and its accounts must be valid names in Kubernetes")
        if problem := next(filter(None, map(pin_problem, pins.values())), ""):
            raise ValueError(f"Namespaces: a pin in {namespace[:80]}: {problem}")
    api_server_url(config.host)
    tls_context_for(config.ca_cert, "CACert")


def _check_values(config: MethodConfig) -> None:
    for what, url, ca_pem in (
        ("JWKS", config.jwks_url, config.jwks_ca_cert),
        ("OIDCDiscovery", config.oidc_discovery_url, config.oidc_discovery_ca_cert),
    ):
        if url:
            checked_url(url, f"{what}URL")
            tls_context_for(ca_pem, f"{what}CACert")
        elif ca_pem:
            raise ValueError(f"'{what}CACert' should not be set unless '{what}URL' is set")
    for address in config.allowed_redirect_uris:
        checked_url(address, "AllowedRedirectURIs")
    for number, pem in enumerate(config.jwt_validation_pub_keys):
        try:
            pem_key(pem)
        except Refused as error:
            raise ValueError(f"JWTValidationPubKeys[{number}]: {error}") from None
    for algorithm in config.jwt_supported_algs:
        if algorithm not in SIGNING_ALGORITHMS:
            raise ValueError(
                f"Invalid supported algorithm: {algorithm[:40]!r}: choose from {', '.join(SIGNING_ALGORITHMS)}"
            )
    for leeway in (config.expiration_leeway, config.not_before_leeway, config.clock_skew_leeway):
        input_duration_s(leeway)
    for what, names in (
        ("ClaimMappings", config.claim_mappings),
        ("ListClaimMappings", config.list_claim_mappings),
    ):
        if len(set(names.values())) < len(names):
            raise ValueError(f"{what} contains multiple mappings for one name")
