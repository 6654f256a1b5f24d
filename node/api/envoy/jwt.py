"""JWT authentication in Envoy: the ``jwt_authn`` filter verifies JWTs, and RBAC permissions test their claims. Pure.

The filter rejects nothing itself; RBAC does. So if the filter, a provider or its keys are missing, requests that
require a JWT are rejected.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from node.api.envoy.types import (
    DENIED,
    JWT_AUTHN_TYPE,
    EnvoyConfig,
    all_of,
    any_of,
    in_metadata,
    metadata_matcher,
    negated,
)
from proxy.authz.claims import SPACE_SEPARATED_CLAIMS
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef, SidecarJwtProvider, VerifyClaim

FILTER = "envoy.filters.http.jwt_authn"
FAILURE = ("failure", "message")
"""The metadata path at which the filter records why verification failed."""
PRESENT = {"present_match": True}
MISSING = {"string_match": {"exact": "Jwt is missing"}}
"""The failure that the filter records for a request without a JWT, if there is only one provider."""
UNKNOWN_KEY = "Jwks doesn't have key"
"""The start of the filter's error message for a JWT that is signed by an unknown key."""
JWT_CACHE_SIZE = 1000
"""Size of the cache of verified JWTs in each Envoy worker thread."""
_REASON = f"%DYNAMIC_METADATA({FILTER}:{':'.join(FAILURE)})%"
_UNAUTHORIZED_BODY = {"json_format": {"error": f"this request needs a valid token: {_REASON}"}}
_UNUSABLE_KEY = {
    "kty": "EC",
    "crv": "P-256",
    "kid": "none",
    "x": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAU",
    "y": "RZJDuapYGAb-kTvOmYF63hHKUDxk2aPFM0FcCDJI-8w",
}
"""A placeholder key: the point of P-256 with x = 5, whose private key nobody knows.

Envoy rejects an empty key set. Omitting the provider is not safe either: Envoy would treat its JWTs as missing, which
``AllowMissing`` lets through.
"""


def authn_config(providers: Iterable[SidecarJwtProvider]) -> EnvoyConfig:
    """Return the ``jwt_authn`` filter's configuration."""
    return filter_config({provider.name: _provider(provider) for provider in providers})


def filter_config(providers: dict[str, EnvoyConfig]) -> EnvoyConfig:
    """Return the filter's configuration for providers in Envoy's form, by name.

    If several providers may accept the same JWT, they all set ``forward``. Otherwise the first one would strip the
    JWT from the request before the others see it. :mod:`node.api.envoy.jwt_forwarding` strips it afterwards.
    """
    shared = overlapping_providers({name: config.get("issuer", "") for name, config in providers.items()})
    providers = {name: config | {"forward": True} if name in shared else config for name, config in providers.items()}
    requirements = [
        {"requires_any": {"requirements": [{"provider_name": name}, {"allow_missing_or_failed": {}}]}}
        for name in providers
    ]
    requirement = requirements[0] if len(requirements) == 1 else {"requires_all": {"requirements": requirements}}
    rules = [{"match": {"prefix": "/"}, "requires": requirement}] if requirements else []
    return {"@type": JWT_AUTHN_TYPE, "providers": providers, "rules": rules}


def overlapping_providers(issuers: Mapping[str, str]) -> set[str]:
    """Return the providers that may accept the same JWT as another provider. An empty issuer matches any issuer."""
    counts = Counter(issuers.values())
    return {name for name, issuer in issuers.items() if counts[issuer] > 1 or ("" in counts and len(issuers) > 1)}


def forwards(provider: SidecarJwtProvider) -> bool:
    """Whether the app receives a JWT that the provider found in a header or a query parameter."""
    return any(location.header.forward for location in provider.locations if location.header is not None)


def _provider(provider: SidecarJwtProvider) -> EnvoyConfig:
    headers = [location.header for location in provider.locations if location.header is not None]
    config: EnvoyConfig = {
        "issuer": provider.issuer,
        "audiences": list(provider.audiences),
        "local_jwks": {"inline_string": _public_keys(provider.key_set)},
        "clock_skew_seconds": int(provider.clock_skew_s),
        "jwt_cache_config": {"jwt_cache_size": provider.cache_size or JWT_CACHE_SIZE},
        "from_headers": [
            {"name": header.name, "value_prefix": prefix}
            for header in headers
            for prefix in _spellings(header.value_prefix)
        ],
        "from_params": [item.query_param.name for item in provider.locations if item.query_param is not None],
        "from_cookies": [item.cookie.name for item in provider.locations if item.cookie is not None],
        "forward": forwards(provider),
        "payload_in_metadata": claims_key(provider.name),
        "header_in_metadata": header_key(provider.name),
        "failed_status_in_metadata": FAILURE[0],
        "forward_payload_header": provider.forwarding.header_name,
        "pad_forward_payload_header": provider.forwarding.pad_forward_payload_header,
    }
    return {name: value for name, value in config.items() if value}


def _spellings(prefix: str) -> Iterable[str]:
    """Return the common case variants of a header value prefix, such as ``Bearer`` and ``bearer``.

    Authentication schemes are case-insensitive (RFC 9110, 11.1), but Envoy's prefix match is case-sensitive. Envoy
    also looks for the prefix anywhere in the value, so a prefix that could occur inside a JWT gets no variants.
    """
    if re.fullmatch(r"[\w.-]*", prefix):
        return (prefix,)
    return dict.fromkeys((prefix, prefix.lower(), prefix.upper(), prefix.title()))


def _public_keys(key_set: str) -> str:
    """Return a JWKS without symmetric keys, which callers could use to sign JWTs."""
    keys = json.loads(key_set).get("keys", []) if key_set else []
    return json.dumps({"keys": [key for key in keys if key.get("kty") != "oct"] or [_UNUSABLE_KEY]})


def claims_key(provider: str) -> str:
    """Return the metadata key of the claims of a verified JWT."""
    return f"claims:{provider}"


def header_key(provider: str) -> str:
    """Return the metadata key of the header of a verified JWT."""
    return f"header:{provider}"


def has_valid_jwt(required: JwtRequirement) -> EnvoyConfig:
    """Return the RBAC permission that matches requests whose JWT meets the requirement."""
    verified = [_metadata_is([header_key(ref.name), "alg"], PRESENT) for ref in required.providers]
    alternatives = [
        all_of([item, *_claim_rules(ref)]) for item, ref in zip(verified, required.providers, strict=True)
    ]
    if required.allow_missing:
        invalid = all_of([has_failed(), negated(_metadata_is(FAILURE, MISSING))])
        alternatives.append(all_of([negated(item) for item in (invalid, *verified)]))
    return any_of(alternatives)


def has_failed() -> EnvoyConfig:
    """Return the RBAC permission that matches requests whose JWT is missing or invalid."""
    return _metadata_is(FAILURE, PRESENT)


def _claim_rules(use: ProviderRef) -> Iterator[EnvoyConfig]:
    for claim in use.verify_claims:
        values = _values(claim)
        in_list = [{"list_match": {"one_of": value}} for value in values]
        yield _metadata_is([claims_key(use.name), *claim.path], {"or_match": {"value_matchers": [*values, *in_list]}})


def _values(claim: VerifyClaim) -> list[EnvoyConfig]:
    """Return the matchers for a claim's value: as a string, and as a number or boolean if it parses as one."""
    values: list[EnvoyConfig] = [{"string_match": {"exact": claim.value}}]
    if claim.path[-1] in SPACE_SEPARATED_CLAIMS:
        values.append({"string_match": {"safe_regex": {"regex": rf"(?:.* )?{re.escape(claim.value)}(?: .*)?"}}})
    if claim.value in ("true", "false"):
        values.append({"bool_match": claim.value == "true"})
    elif re.fullmatch(r"-?(?:0|[1-9][0-9]{0,14})(?:\.[0-9]{1,9})?", claim.value):
        values.append({"double_match": {"exact": float(claim.value)}})
    return values


def _metadata_is(path: Sequence[str], value: EnvoyConfig) -> EnvoyConfig:
    return in_metadata(FILTER, path, value)


def unauthorized_replies(*headers: EnvoyConfig) -> list[EnvoyConfig]:
    """Return the local reply mappers that turn a denial for a missing or invalid JWT into a 401 (RFC 6750, 3).

    Each also adds ``headers``. :mod:`node.api.envoy.token_hints` limits them to denials that a JWT could lift.
    """
    return [
        _unauthorized(MISSING, "Bearer", headers),
        _unauthorized(PRESENT, 'Bearer error="invalid_token"', headers),
    ]


def is_unauthorized_reply(mapper: EnvoyConfig) -> bool:
    """Whether a local reply mapper is one of :func:`unauthorized_replies`."""
    return mapper.get("body_format_override") == _UNAUTHORIZED_BODY


def _unauthorized(failure: EnvoyConfig, challenge: str, headers: tuple[EnvoyConfig, ...]) -> EnvoyConfig:
    failed = {"matcher": metadata_matcher(FILTER, FAILURE, failure), "match_if_key_not_found": False}
    return {
        "filter": {"and_filter": {"filters": [DENIED, {"metadata_filter": failed}]}},
        "status_code": 401,
        "headers_to_add": [{"header": {"key": "www-authenticate", "value": challenge}}, *headers],
        "body_format_override": _UNAUTHORIZED_BODY,
    }


def failure(metadata: Any) -> str:
    """Return why Envoy rejected a request's JWT, from its access log metadata; empty if it did not."""
    fields = metadata.filter_metadata[FILTER].fields if FILTER in metadata.filter_metadata else {}
    if FAILURE[0] not in fields:
        return ""
    return str(fields[FAILURE[0]].struct_value.fields[FAILURE[1]].string_value)[:200]
