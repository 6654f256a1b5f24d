"""``jwt-provider``: an issuer of JWTs, its keys, and where requests carry its tokens.

Source: Consul's page on the jwt-provider configuration entry.
"""

import base64
import binascii
import json
from collections.abc import Mapping
from typing import Any, override
from urllib.parse import urlsplit

import msgspec

from raftstate.entries.http_validation import TOKEN
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import Duration, Entry, Problems, Schema, count_problems
from raftstate.model.rows.jwt import DEFAULT_LOCATIONS, JwtForwarding, JwtLocation
from raftstate.model.values.header_names import folded_name
from raftstate.model.values.input_warnings import warn
from raftstate.model.values.private_keys import JWK_PRIVATE_MEMBERS
from raftstate.model.wire import Wire

DISCOVERY_TYPES = ("STRICT_DNS", "LOGICAL_DNS", "STATIC")
"""The Envoy discovery types that are equivalent to Lictor's DNS lookup."""
_RESERVED_HEADERS = (
    "host",
    "connection",
    "content-length",
    "transfer-encoding",
    "upgrade",
    "te",
    "trailer",
    "expect",
)


class LocalKeys(Schema, frozen=True):
    """``JSONWebKeySet.Local``"""

    jwks: str = msgspec.field(default="", name="JWKS")
    filename: str = ""

    @override
    def problems(self) -> Problems:
        if bool(self.jwks) == bool(self.filename):
            yield "", "must have either JWKS or Filename"

    @override
    def input_problems(self) -> Problems:
        if self.filename and not self.filename.startswith("/"):
            yield "Filename", "must be an absolute path, which is read on the host of each sidecar that needs it"
        if not self.jwks:
            return
        try:
            key_set = json.loads(key_set_text(self.jwks))
        except ValueError, RecursionError:
            yield "JWKS", "must be a JSON Web Key Set in base64"
            return
        keys = key_set.get("keys") if isinstance(key_set, dict) else None
        if not isinstance(keys, list) or not keys or not all(isinstance(key, dict) for key in keys):
            yield "JWKS", 'must be a JSON Web Key Set: {"keys": […]}'
        elif any(part in key for key in keys for part in JWK_PRIVATE_MEMBERS):
            yield "JWKS", "has a private or shared key: provide only public keys"


class Backoff(Wire, frozen=True):
    """``RetryPolicyBackOff``"""

    base_interval: Duration = 0
    max_interval: Duration = 0


class RetryPolicy(Schema, frozen=True):
    """``RetryPolicy``"""

    num_retries: int = 0
    retry_policy_back_off: Backoff | None = None

    @override
    def problems(self) -> Problems:
        if not 0 <= self.num_retries <= 100:
            yield "NumRetries", f"{self.num_retries} is not between 0 and 100"


class TrustedCa(Schema, frozen=True):
    """``TrustedCA``: the CAs that verify the JWKS endpoint."""

    filename: str = ""
    environment_variable: str = ""
    inline_string: str = ""
    inline_bytes: str = ""

    unsupported_fields = {"EnvironmentVariable": ("is not supported: use InlineString or Filename", ())}

    @override
    def input_problems(self) -> Problems:
        if sum(map(bool, (self.filename, self.inline_string, self.inline_bytes))) != 1:
            yield "", "must have exactly one of InlineString, InlineBytes and Filename"


class TlsCertificates(Schema, frozen=True):
    """``TLSCertificates``"""

    ca_certificate_provider_instance: dict[str, Any] | None = msgspec.field(
        default=None, name="CaCertificateProviderInstance"
    )
    trusted_ca: TrustedCa | None = None

    unsupported_fields = {"CaCertificateProviderInstance": ("is specific to Envoy: use TrustedCA", ())}


class KeyServer(Schema, frozen=True):
    """``JWKSCluster``"""

    discovery_type: str = ""
    tls_certificates: TlsCertificates | None = None
    connect_timeout: Duration = 0

    @override
    def input_problems(self) -> Problems:
        if self.discovery_type and self.discovery_type not in DISCOVERY_TYPES:
            yield (
                "DiscoveryType",
                f"{self.discovery_type!r} is specific to Envoy: remove it; the host in URI is resolved through DNS",
            )


class RemoteKeys(Schema, frozen=True):
    """``JSONWebKeySet.Remote``"""

    uri: str = ""
    """If empty, it is found through the issuer's OpenID Connect discovery document."""
    request_timeout_ms: int = 0
    cache_duration: Duration = 0
    fetch_asynchronously: bool = False
    """Keys are always fetched ahead of the first request, regardless of this setting."""
    use_sni: bool = msgspec.field(default=False, name="UseSNI")
    """SNI is always sent, regardless of this setting."""
    retry_policy: RetryPolicy | None = None
    jwks_cluster: KeyServer | None = msgspec.field(default=None, name="JWKSCluster")

    @override
    def problems(self) -> Problems:
        if self.uri and not _is_url(self.uri):
            yield "URI", "must be a URL such as https://login.example.com/keys, without credentials"
        if self.request_timeout_ms < 0:
            yield "RequestTimeoutMs", "must not be negative"


class KeySource(Wire, frozen=True):
    """``JSONWebKeySet``. Exactly one field is set."""

    local: LocalKeys | None = None
    remote: RemoteKeys | None = None


class CacheConfig(Wire, frozen=True):
    """``CacheConfig``"""

    size: int = 0


class ProviderEntry(Entry, frozen=True):
    """``jwt-provider``"""

    json_web_key_set: KeySource | None = msgspec.field(default=None, name="JSONWebKeySet")
    issuer: str = ""
    audiences: tuple[str, ...] = ()
    locations: tuple[JwtLocation, ...] = ()
    forwarding: JwtForwarding | None = None
    clock_skew_seconds: int = 0
    cache_config: CacheConfig | None = None
    hash: int = 0

    @property
    def key_source(self) -> KeySource:
        """Where the keys come from."""
        return self.json_web_key_set or KeySource(remote=RemoteKeys())

    @property
    def uses_discovery(self) -> bool:
        """Whether the JWKS endpoint is found through the issuer."""
        return self.key_source.remote is not None and not self.key_source.remote.uri

    @override
    def problems(self) -> Problems:
        if (self.key_source.local is None) == (self.key_source.remote is None):
            yield "JSONWebKeySet", "must have either Local or Remote"
        elif self.uses_discovery and (not _is_url(self.issuer) or set(self.issuer) & set("?#")):
            yield (
                "JSONWebKeySet",
                "must have either Local or Remote.URI, unless Issuer is a URL such as https://login.example.com",
            )
        yield from count_problems(self.locations, "Locations")
        for number, location in enumerate(self.locations):
            sources = [item for item in (location.header, location.query_param, location.cookie) if item is not None]
            if len(sources) != 1:
                yield f"Locations[{number}]", "must have exactly one of Header, QueryParam and Cookie"
            elif not sources[0].name:
                yield f"Locations[{number}]", "must have a Name"
        if self.clock_skew_seconds < 0:
            yield "ClockSkewSeconds", "must not be negative"

    @override
    def input_problems(self) -> Problems:
        for number, location in enumerate(self.locations):
            if location.header is not None:
                yield from _header_name_problems(location.header.name, f"Locations[{number}].Header.Name")
        if self.forwarding is not None:
            yield from _forwarding_problems(self.forwarding)


def token_locations(entry: Mapping[str, Any]) -> tuple[JwtLocation, ...]:
    """Return where a stored provider's JWTs are found.

    As in Consul, a cookie is forwarded, because it is usually the app's session. ``Forward = false`` removes it.
    """
    locations = [
        {**item, "Cookie": {"Forward": True, **item["Cookie"]}} if item.get("Cookie") else item
        for item in entry.get("Locations") or ()
    ]
    return msgspec.convert(locations, tuple[JwtLocation, ...]) or DEFAULT_LOCATIONS


def key_set_text(jwks: str) -> str:
    """Return the JSON of a key set that is given as base64 or as plain JSON. Raises ValueError."""
    text = jwks.strip()
    if text.startswith("{"):
        return text
    encoded = "".join(text.split()).rstrip("=").replace("-", "+").replace("_", "/")
    try:
        return base64.b64decode(encoded, validate=True, padded=False).decode()
    except binascii.Error, UnicodeDecodeError:
        raise ValueError("is not valid base64") from None


def _is_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        return url.scheme in ("http", "https") and bool(url.hostname) and url.username is None
    except ValueError:
        return False


def _header_name_problems(name: str, at: str) -> Problems:
    if name and not TOKEN.fullmatch(name):
        yield at, f"{name[:80]!r} is not a valid header name"


def _forwarding_problems(forwarding: JwtForwarding) -> Problems:
    if not forwarding.header_name and not forwarding.claim_headers:
        yield "Forwarding", "must have a HeaderName for all claims, or ClaimHeaders for individual ones"
    names = [("Forwarding.HeaderName", forwarding.header_name)] if forwarding.header_name else []
    for number, header in enumerate(forwarding.claim_headers):
        names.append((f"Forwarding.ClaimHeaders[{number}].Name", header.name))
        if not header.path or not all(header.path):
            yield f"Forwarding.ClaimHeaders[{number}].Path", 'must name a claim, such as ["sub"]'
    names_by_key: dict[str, str] = {}
    for at, name in names:
        key = folded_name(name)
        conflict = ""
        if key in _RESERVED_HEADERS or key.startswith("x-forwarded-"):
            conflict = f"{name!r} cannot be used because proxies set it: choose another name, such as X-Claims"
        elif key in names_by_key:
            conflict = f"{name!r} is used twice: give each header its own name"
        if not name:
            yield at, "must not be empty"
        elif conflict and "." in name + names_by_key.get(key, ""):
            warn(f"{at}: some apps read a dot in a header name as a hyphen, and for those {conflict}")
        elif conflict:
            yield at, conflict
        names_by_key[key] = name
        yield from _header_name_problems(name, at)


JWT_PROVIDER = Kind(
    "jwt-provider",
    ProviderEntry,
    read="mesh",
    write="mesh",
    level=1,
    editor=EditorHelp(
        label="JWT provider",
        description="An issuer of JWTs. Intentions, listeners and routes require its tokens through their JWT field.",
        fields={
            "JSONWebKeySet": "the keys: Remote.URI, Local.Filename, or Local.JWKS in base64; default: from Issuer",
            "Issuer": "the required iss claim",
            "Audiences": "the aud claim must contain one of these",
            "Locations": "where the token is; defaults to Authorization: Bearer and the access_token parameter",
            "Forwarding": "headers that pass the claims to the application",
        },
        template={
            "Issuer": "https://login.example.com",
            "JSONWebKeySet": {"Remote": {"URI": "https://login.example.com/keys"}},
        },
    ),
)
