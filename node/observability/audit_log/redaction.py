"""Renders rows for the audit log, without secrets. Pure.

Text is shown only if its field and all fields around it are listed here. Any other text, and all bytes, become a
keyed hash, which shows only that the value has changed. So a new field is hidden until it is declared public.

Servers compare their records byte by byte, so a new way to render stored data must wait for a feature level.
"""

import re
from collections.abc import Callable
from functools import cache
from hashlib import sha256
from typing import Any

import msgspec

from raftstate.model.level_rules import rules_at
from raftstate.model.levels import LEVEL
from raftstate.model.values.private_keys import redacted

HIDDEN = "<hidden>"
HASH_PREFIX = "hash:"
HASH_CHARS = 16
PUBLIC_TEXTS = frozenset(
    """
    ALPN AccessorID AclDefaultPolicy Action Active Address Addresses Algorithm Allow AllowHeaders AllowMethods
    AllowOrigins AllowedRedirectURIs Audiences AuthMethod BackendRequestTimeout Backoff BalanceInboundConnections
    BalanceOutboundConnections BaseEjectionTime BaseInterval Behavior BindName BindType BoundAudiences BoundIssuer
    CAFile CacheDuration Callers CertFile Challenge CheckID CipherSuites Claim Cluster ClusterID ConnectTimeout
    ContentTypes CopyHeaders DNSTTL Datacenter Datacenters DefaultIntentionPolicy DefaultSubset Delay Deny Description
    DestinationName DestinationPeer DestinationService DestinationServiceID DestinationServiceName Directory
    DisplayName Email ExpelledAt ExpirationTime ExpiresAt ExportedServices ExposeHeaders ExternalAddresses ExternalSNI
    Field Filename Filter HTTP HeaderName Host Hostname Hostnames Hosts ID IdleTimeout Interval Issuer JWKSURL
    JWTSupportedAlgs JoinToken KeyFile Kind LeafCertTTL LocalBindAddress LocalServiceAddress ManualAddresses Match
    MaxVersion Method Methods MinVersion Mode MutualTLSMode Name Names Near Node NodeChecks NodeName NodePrefix
    NotAfter NotBefore OIDCClientID OIDCDiscoveryURL OIDCScopes Path PathExact PathPrefix PathRegex Peer PeerID Per
    Policies Policy PrefixRewrite Protocol Provider Reason Remove ReplaceFullPath ReplacePrefixMatch RequestTimeout
    RetryOn Role Roles Rules SNI Scheme SectionName SecureStep Selector Service ServiceID ServiceName ServiceSubset
    Services Session SignInURL SourceName SourcePeer SourceService State TCP TLSMaxVersion TLSMinVersion TTL Tags
    TemplateName Timeout TokenLocality TrustDomain TrustedProxies Type URI Until Zone protocol
    """.split()  # noqa: SIM905
)
"""The fields whose text is shown."""
PUBLIC_OBJECTS = frozenset(
    """
    AccessLogs BackendRef BindVars CORS Certificates ClaimHeaders ClientAddresses ClientValidation Compression Config
    Consumers DNS Default Defaults Definition Destination Expose Failover Faults Filters ForwardAuth Fraction HTTP
    HashPolicies Incoming JSONWebKeySet JWT Limits Listeners LoadBalancer Locality Match Matches MeshGateway Mirrors
    NodeIdentities Outgoing Override Overrides Parents PassiveHealthCheck Path Paths Peering Permissions Ports Primary
    Providers Proxy RateLimits Redirect Remote RequestMirror RequestRedirect RetryFilter Revocations Routes Rules
    Servers Service ServiceChecks ServiceIdentities Services Sources Splits Subsets TLS Targets Template
    TemplateVariables TemplatedPolicies TimeoutFilter TransparentProxy URLRewrite UpstreamConfig Upstreams Weights
    """.split()  # noqa: SIM905
)
"""The fields whose numbers, and whose fields in `PUBLIC_TEXTS`, are shown."""
DETAILED_TEXTS = PUBLIC_TEXTS | frozenset(
    """
    Accept CallerAddress ClockSkewLeeway DestinationPortName DestinationType DiscoveryType DrainTimeout ECDHCurves
    ExpirationLeeway FieldValue
    HeadersWithUnderscoresAction IgnoreCheckIDs KeyName KeyType ListenerType Namespace NotBeforeLeeway OIDCACRValues
    Partition PathWithEscapedSlashesAction Port PortName Ports ProxyType RedundancyZoneTag Regexp RootPKIPath Send
    Server SigningKeyID TLSServerName TokenFile TrustForwardedFor Uid UpgradeVersionTag UpstreamName name
    """.split()  # noqa: SIM905
)
DETAILED_OBJECTS = PUBLIC_OBJECTS | frozenset(
    """
    Arguments CacheConfig Cookie CookieConfig EnvoyExtensions FailoverPolicy Forwarding GrpcService HttpService
    JWKSCluster LeastRequestConfig Local LocalServicePorts Locations NewDefaults Pod PrioritizeByLocality
    ProxyProtocol RFC2136 RequestHeaders RequestNormalization ResponseFilters ResponseHeaders RetryPolicy
    RetryPolicyBackOff RingHashConfig Schedule Target Vault VerifyClaims
    ClientErrorRate ErrorRate P50Ms P95Ms Thresholds
    """.split()  # noqa: SIM905
)
_PUBLIC_LISTS = frozenset({"Header", "Headers", "QueryParam", "Query"})
"""Like `PUBLIC_OBJECTS`, but only as lists of matches. As a map, they have the values of headers."""
_NAMED_OBJECTS = frozenset({"Subsets", "Failover"})
"""The fields that may map the user's names to objects."""
_URL = re.compile(r"(?<=://)(?:(\S*)@)?([\w.:\[\]*-]*)(\S*)")
_QUERY = re.compile(r"(?<=\?)[^\s=]*=\S*")
_KEY_CHARS_MIN = 40
"""No shorter text holds a private key."""
_encode = msgspec.msgpack.Encoder(order="deterministic").encode


def public_text(text: str, hide: Callable[[str], str]) -> str:
    """Return a public field's text without private keys, query strings, and all of a URL but its origin."""

    def origin(url: re.Match[str]) -> str:
        user, host, rest = url.groups()
        return (f"{hide(user)}@" if user else "") + host + (rest if rest in ("", "/") else f"/{hide(rest)}")

    if len(text) >= _KEY_CHARS_MIN:
        text = redacted(text)
    if "://" in text:
        text = _URL.sub(origin, text)
    return _QUERY.sub(lambda query: hide(query[0]), text) if "?" in text else text


class Redactor:
    """Renders values with one hash key. Without a key, hidden values all look the same."""

    def __init__(self, key: bytes, level: int = LEVEL) -> None:
        self.is_detailed = rules_at(level).audits_details
        self._texts = DETAILED_TEXTS if self.is_detailed else PUBLIC_TEXTS
        self._objects = DETAILED_OBJECTS if self.is_detailed else PUBLIC_OBJECTS
        self._key = key
        self.object = ""
        """What is being rendered. It salts the hashes, so that nobody can test a guess by writing it elsewhere."""

    def hide(self, value: Any) -> str:
        """Return a value's keyed hash. It is truncated, so it cannot be extended and needs no HMAC."""
        if not self._key:
            return HIDDEN
        return HASH_PREFIX + sha256(_encode((self._key, self.object, value))).hexdigest()[:HASH_CHARS]

    def fields(self, values: Any) -> dict[str, Any]:
        """Render the pairs of name and value of a public object."""
        rendered = {}
        for name, value in values:
            if type(value) is str:  # the most frequent case
                is_plain = (
                    name in self._texts and len(value) < _KEY_CHARS_MIN and ":" not in value and "?" not in value
                )
                rendered[name] = value if is_plain else self._field(name, value)
            else:
                rendered[name] = value if type(value) is int else self._field(name, value)
        return rendered

    def _field(self, name: str, value: Any, *, in_list: bool = False) -> Any:
        if value is None or isinstance(value, int | float):
            return value
        if isinstance(value, str) and name in self._texts:
            if name == "Tags" and "=" in value:  # such as Traefik's settings, which include passwords
                return f"{public_text(value.partition('=')[0], self.hide)}={self.hide(value)}"
            return public_text(value, self.hide)
        if isinstance(value, list | tuple):
            return [self._field(name, item, in_list=True) for item in value]
        if name not in self._objects and not (in_list and name in _PUBLIC_LISTS):
            return self._opaque(value)
        if isinstance(value, msgspec.Struct):
            return self.fields(self.set_fields(value))
        if not isinstance(value, dict):
            return self.hide(value)
        value = dict(sorted(value.items()))  # the order must not depend on how a server got the row
        if name in _NAMED_OBJECTS and all(isinstance(item, dict) for item in value.values()):
            return {key: self.fields(item.items()) for key, item in value.items()}
        if name == "Path" and isinstance(path := value.get("Value"), str):  # unlike the value of a header
            return self.fields(value.items()) | {"Value": public_text(path, self.hide)}
        return self.fields(value.items())

    def _opaque(self, value: Any) -> Any:
        """Show only the names of a value's fields."""
        if isinstance(value, msgspec.Struct):
            value = dict(self.set_fields(value))
        if isinstance(value, dict):
            return {public_text(str(key), self.hide): self._opaque(value[key]) for key in sorted(value)}
        return self.hide(value)

    def set_fields(self, row: msgspec.Struct) -> list[tuple[str, Any]]:
        """Return the names and values of a struct's fields, except the empty ones, and a default of zero or false."""
        pairs = zip(row.__struct_encode_fields__, msgspec.structs.astuple(row), strict=True)
        explicit = _fields_with_other_defaults(type(row)) if self.is_detailed else ()
        return [(name, value) for name, value in pairs if value or (name in explicit and value == 0)]


@cache
def _fields_with_other_defaults(kind: Any) -> frozenset[str]:
    """Return the fields in which zero or false is a choice."""
    fields = msgspec.structs.fields(kind)
    return frozenset(field.encode_name for field in fields if not field.required and field.default != 0)
