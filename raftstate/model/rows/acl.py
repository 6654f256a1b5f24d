"""Stored ACL tokens, roles and policies. A token's secret is stored only hashed and encrypted."""

import datetime
from collections.abc import Mapping
from typing import Any, ClassVar

import msgspec

from raftstate.model.values.clean import Name
from raftstate.model.values.pods import BoundPod
from raftstate.model.wire import Row, Wire

ANONYMOUS_ID = "00000000-0000-0000-0000-000000000002"
"""Accessor ID of the token that applies to requests without a token. It is the same as in Consul."""
MANAGEMENT_ID = "00000000-0000-0000-0000-000000000001"
"""ID of the policy that grants everything (Consul's ``global-management``)."""
READ_ONLY_ID = "00000000-0000-0000-0000-000000000002"
"""ID of the policy that grants read access to everything (``builtin/global-read-only``)."""
READ_ONLY_NAME = "builtin/global-read-only"
BUILTIN_NAMES = {MANAGEMENT_ID: "global-management", READ_ONLY_ID: READ_ONLY_NAME}
"""The names of the built-in policies, by ID."""
BUILTIN_PREFIX = "builtin/"
"""Only the names of built-in policies begin with this."""


class ServiceIdentity(Wire, frozen=True):
    """Grants the permissions that a service instance and its sidecar need."""

    service_name: Name
    datacenters: tuple[str, ...] = ()


class NodeIdentity(Wire, frozen=True):
    """Grants the permissions that the agent of the named node needs."""

    node_name: Name
    datacenter: str = ""


class TemplateVariables(Wire, frozen=True):
    """The variables of a policy template."""

    name: Name = msgspec.field(default="", name="name")


class TemplatedPolicy(Wire, frozen=True):
    """Grants the permissions of a built-in template, such as ``builtin/service``, for one name."""

    template_name: str
    template_variables: TemplateVariables | None = None
    datacenters: tuple[str, ...] = ()


class Policy(Row, frozen=True):
    """A named set of rules. ``rules`` is the original text; it is compiled where it is enforced."""

    id: str
    name: str
    description: str = ""
    rules: str = ""
    datacenters: tuple[str, ...] = ()


class Role(Wire, frozen=True):
    """A named set of policies and identities. ``policies`` holds IDs; the IDs of deleted policies are ignored."""

    id: str
    name: str
    description: str = ""
    policies: tuple[str, ...] = ()
    service_identities: tuple[ServiceIdentity, ...] = ()
    node_identities: tuple[NodeIdentity, ...] = ()
    create_index: int = 0
    modify_index: int = 0
    templated_policies: tuple[TemplatedPolicy, ...] = ()


LOGIN_IDENTITY = "LoginIdentity"
"""The key in `Token.document` that names the person or job that logged in, for the audit log."""


class Token(Wire, frozen=True):
    """An ACL token. ``policies`` and ``roles`` hold IDs; the IDs of deleted policies and roles are ignored."""

    accessor_id: str
    secret_hash: str
    """Lower-case hex SHA-256 of the secret; empty for the anonymous token, which has none."""
    document: dict[str, Any] = {}
    """Only `LOGIN_IDENTITY` is read. Every release stores this field, so a login needs no feature level."""
    create_time: str = ""
    expiration_time: str = ""
    """RFC 3339; empty if the token never expires."""
    create_index: int = 0
    modify_index: int = 0
    description: str = ""
    policies: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()
    service_identities: tuple[ServiceIdentity, ...] = ()
    node_identities: tuple[NodeIdentity, ...] = ()
    local: bool = False
    sealed_secret: bytes = b""
    """The secret, encrypted under the cluster key; empty for tokens that an older version wrote."""
    auth_method: str = ""
    """The auth method that issued the token at login; empty for other tokens."""
    templated_policies: tuple[TemplatedPolicy, ...] = ()
    pod: BoundPod | msgspec.UnsetType = msgspec.UNSET

    field_levels: ClassVar[Mapping[str, int]] = {"pod": 3}


class Bootstrap(Row, frozen=True):
    """Records the last ACL bootstrap. Bootstrapping again requires its ``modify_index`` as the reset index."""

    accessor_id: str


class Grants(Wire, frozen=True):
    """Everything that a token grants, with its roles expanded: the input of an `Authorizer`."""

    accessor_id: str
    expiration_time: str = ""
    rules: tuple[str, ...] = ()
    """The rules of the token's policies (ordered by ID) and of its templated policies."""
    service_identities: tuple[ServiceIdentity, ...] = ()
    node_identities: tuple[NodeIdentity, ...] = ()


def expired(expiration_time: str, now: datetime.datetime) -> bool:
    """Whether a token has expired. An unparsable time counts as expired."""
    try:
        return datetime.datetime.fromisoformat(expiration_time) <= now
    except ValueError, TypeError:  # not a time, or a time without a UTC offset
        return True
