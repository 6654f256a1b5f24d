"""Tokens, policies, roles, auth methods and binding rules."""

from typing import Any, TypedDict

from msgspec import UNSET, UnsetType, field

from node.api.http.responses.common import ResponseBody
from raftstate.model.rows.acl import NodeIdentity, ServiceIdentity, TemplatedPolicy, TemplateVariables
from raftstate.model.rows.auth_method import BindingRule
from raftstate.model.wire import Wire

NEVER = "0001-01-01T00:00:00Z"


class LinkRow(ResponseBody, frozen=True, kw_only=True):
    """A policy or role."""

    id: str
    name: str


class ServiceIdentityRow(ServiceIdentity, frozen=True, omit_defaults=True):
    """A service identity, which grants the standard permissions for the named service."""


class TemplatedPolicyRow(TemplatedPolicy, frozen=True, omit_defaults=True):
    """A policy template with its variables."""


class PolicyTemplateRow(ResponseBody, frozen=True, kw_only=True):
    """A builtin policy template."""

    template_name: str
    schema: str
    template: str
    description: str


class PolicyRow(ResponseBody, frozen=True, kw_only=True):
    """A policy. Lists omit the rules."""

    id: str
    name: str
    description: str
    rules: str | UnsetType = UNSET
    datacenters: tuple[str, ...] = ()
    hash: str
    create_index: int
    modify_index: int


class RoleRow(ResponseBody, frozen=True, kw_only=True):
    """A role."""

    id: str
    name: str
    description: str
    policies: tuple[LinkRow, ...] = ()
    service_identities: tuple[ServiceIdentityRow, ...] = ()
    node_identities: tuple[NodeIdentity, ...] = ()
    templated_policies: tuple[TemplatedPolicyRow, ...] = ()
    hash: str
    create_index: int
    modify_index: int


class TokenRow(ResponseBody, frozen=True, kw_only=True):
    """A token. The secret is shown only with ``acl:write``; the last five fields require ``?expanded``."""

    accessor_id: str
    secret_id: str
    description: str
    policies: tuple[LinkRow, ...] = ()
    roles: tuple[LinkRow, ...] = ()
    service_identities: tuple[ServiceIdentityRow, ...] = ()
    node_identities: tuple[NodeIdentity, ...] = ()
    templated_policies: tuple[TemplatedPolicyRow, ...] = ()
    local: bool
    create_time: str
    auth_method: str = ""
    expiration_time: str = ""
    hash: str
    create_index: int
    modify_index: int
    expanded_policies: list[PolicyRow] | UnsetType = UNSET
    expanded_roles: list[RoleRow] | UnsetType = UNSET
    default_policy: str | UnsetType = field(default=UNSET, name="AgentACLDefaultPolicy")
    down_policy: str | UnsetType = field(default=UNSET, name="AgentACLDownPolicy")
    resolved_by_agent: str | UnsetType = UNSET


class Replication(Wire, frozen=True):
    """``/v1/acl/replication``; the defaults are those of a primary datacenter."""

    enabled: bool = False
    running: bool = False
    source_datacenter: str = ""
    replication_type: str = ""
    replicated_index: int = 0
    replicated_role_index: int = 0
    replicated_token_index: int = 0
    last_success: str = NEVER
    last_error: str = NEVER
    last_error_message: str = ""


class AuthMethodRow(ResponseBody, frozen=True, kw_only=True):
    """An auth method. ``Config`` contains the fields that were set, and is omitted in lists."""

    name: str
    type: str
    display_name: str = ""
    description: str = ""
    max_token_ttl: str = ""
    token_locality: str = ""
    create_index: int
    modify_index: int
    config: dict[str, Any] | UnsetType = UNSET


class BindingRuleRow(BindingRule, frozen=True, kw_only=True):
    """A binding rule."""

    bind_vars: TemplateVariables | UnsetType = UNSET  # type: ignore[assignment]


class AuthUrlRow(TypedDict):
    """The URL at which the browser logs in."""

    AuthURL: str
