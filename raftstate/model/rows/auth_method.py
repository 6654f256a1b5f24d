"""Auth methods, which exchange another system's JWT for an ACL token, and their binding rules."""

import re
from collections.abc import Mapping
from typing import ClassVar

import msgspec

from raftstate.model.rows.acl import TemplateVariables
from raftstate.model.wire import Row, Wire

JWT, OIDC, KUBERNETES = "jwt", "oidc", "kubernetes"
TYPES = (JWT, OIDC, KUBERNETES)
LOCAL, GLOBAL = "local", "global"
_JWT_SYNTAX = re.compile(r"[\w-]+\.[\w-]+\.[\w-]+", re.ASCII)


def is_jwt(text: str) -> bool:
    """Whether a string has the syntax of a signed JWT. Surrounding whitespace, as in a file, is allowed."""
    return _JWT_SYNTAX.fullmatch(text.strip()) is not None


class MethodConfig(Wire, frozen=True, omit_defaults=True):
    """How an auth method verifies JWTs, with Consul's field names. A leeway is a Go duration or nanoseconds."""

    jwt_supported_algs: tuple[str, ...] = msgspec.field(default=(), name="JWTSupportedAlgs")
    bound_audiences: tuple[str, ...] = ()
    claim_mappings: dict[str, str] = {}
    """Maps a claim (a name or a JSON pointer) to its name under ``value.`` in binding rules."""
    list_claim_mappings: dict[str, str] = {}
    """Maps a claim that is a list to its name under ``list.`` in binding rules."""
    oidc_discovery_url: str = msgspec.field(default="", name="OIDCDiscoveryURL")
    oidc_discovery_ca_cert: str = msgspec.field(default="", name="OIDCDiscoveryCACert")

    jwks_url: str = msgspec.field(default="", name="JWKSURL")
    jwks_ca_cert: str = msgspec.field(default="", name="JWKSCACert")
    jwt_validation_pub_keys: tuple[str, ...] = msgspec.field(default=(), name="JWTValidationPubKeys")
    bound_issuer: str = ""
    expiration_leeway: str | int = 0
    not_before_leeway: str | int = 0
    clock_skew_leeway: str | int = 0

    oidc_client_id: str = msgspec.field(default="", name="OIDCClientID")
    oidc_client_secret: str = msgspec.field(default="", name="OIDCClientSecret")
    """Empty in the stored row, which holds it encrypted in `AuthMethod.sealed_secret`."""
    oidc_scopes: tuple[str, ...] = msgspec.field(default=(), name="OIDCScopes")
    oidc_acr_values: tuple[str, ...] = msgspec.field(default=(), name="OIDCACRValues")
    oidc_client_use_pkce: bool | None = msgspec.field(default=None, name="OIDCClientUsePKCE")
    """None means true."""
    allowed_redirect_uris: tuple[str, ...] = msgspec.field(default=(), name="AllowedRedirectURIs")

    host: str = ""
    """The Kubernetes API server: a URL, ``HOST`` or ``HOST:PORT``."""
    ca_cert: str = msgspec.field(default="", name="CACert")
    service_account_jwt: str = msgspec.field(default="", name="ServiceAccountJWT")
    """Empty in the stored row, which holds it encrypted in `AuthMethod.sealed_secret`."""
    audiences: tuple[str, ...] = ()
    """A service account's token must be for one of these. If empty, it must be for the API server."""
    node_prefix: str = ""
    """If set, only pods can log in, and their tokens are deleted with them. A Kubernetes node's name with this prefix
    is the node of its agent."""
    namespaces: dict[str, dict[str, str]] = {}
    """The namespaces that are routed by Service, each with its `raftstate.model.values.pod_identity.Pins`."""
    tls_server_name: str = msgspec.field(default="", name="TLSServerName")
    """The name in the API server's certificate, if it is not that of ``host``."""

    field_levels: ClassVar[Mapping[str, int]] = {
        **dict.fromkeys(("host", "ca_cert", "service_account_jwt"), 2),
        **dict.fromkeys(("audiences", "node_prefix"), 3),
        "namespaces": 4,
        "tls_server_name": 4,
    }


class AuthMethod(Row, frozen=True):
    """Which JWTs are accepted at login, and the properties of the ACL tokens issued for them."""

    name: str
    type: str
    """One of `TYPES`."""
    config: MethodConfig = MethodConfig()
    sealed_secret: bytes = b""
    """``OIDCClientSecret`` or ``ServiceAccountJWT``, encrypted under the cluster key."""
    display_name: str = ""
    description: str = ""
    max_token_ttl_s: float = 0.0
    """0 means that its tokens do not expire."""
    token_locality: str = ""
    """`LOCAL`, `GLOBAL`, or empty for `LOCAL`."""


SERVICE, NODE, ROLE, POLICY, TEMPLATED_POLICY = "service", "node", "role", "policy", "templated-policy"
BIND_TYPES = (SERVICE, NODE, ROLE, POLICY, TEMPLATED_POLICY)


class BindingRule(Row, frozen=True):
    """Grants an identity, a role or a policy to logins whose claims match a selector."""

    id: str
    auth_method: str
    bind_type: str
    """One of `BIND_TYPES`."""
    bind_name: str
    """The name to bind; ``${value.…}`` inserts a claim."""
    bind_vars: TemplateVariables | None = None
    """Variables of a templated policy; these may use ``${value.…}`` too."""
    selector: str = ""
    """A filter expression over ``value`` and ``list``; empty matches every login."""
    description: str = ""
