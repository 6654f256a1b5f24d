"""The permissions that a request requires, and the error texts for a token that lacks one.

The texts are those of Consul's agent, which users search for.
"""

import json
from collections.abc import Iterable

import msgspec

from node.backend.acl.tokens import Principal, is_anonymous
from raftstate.acl import READ, WRITE, Authorizer
from raftstate.acl.rules import INTENTION, SINGLETON_RESOURCES, access_keyword

ONE = "one"
BELOW = "below"
ALL = "all"
ANY = "any"
"""Scope of a permission: one name, all names with that prefix, every name, or at least one name."""


class Permission(msgspec.Struct, frozen=True):
    """A permission that a request requires."""

    resource: str
    access: int
    name: str = ""
    scope: str = ONE
    alternative: Permission | None = None
    """An alternative permission."""
    hidden_as: Permission | None = None
    """The permission to report instead if the token may not read the resource, so that the error does not reveal a
    name that the request did not contain.
    """

    def reported_as(self, substitute: Permission) -> Permission:
        """Return this permission for a resource that the request identifies indirectly, such as by ID."""
        return msgspec.structs.replace(self, hidden_as=substitute)

    def is_granted(self, authorizer: Authorizer) -> bool:
        """Whether the authorizer grants the permission or its alternative."""
        if self.alternative is not None and self.alternative.is_granted(authorizer):
            return True
        if self.scope == ONE:
            return authorizer.allows(self.resource, self.name, self.access)
        if self.scope == BELOW:
            return authorizer.allows_below(self.resource, self.name, self.access)
        if self.scope == ALL:
            return authorizer.allows_all(self.resource, self.access)
        return authorizer.allows_any(self.resource, self.access)


def intention_permission(name: str, access: int) -> Permission:
    """Return the permission for a service's intentions.

    For ``*``, reading requires it on at least one service, and writing on all of them.
    """
    if name == "*":
        return Permission(INTENTION, access, "", ANY if access == READ else ALL)
    return Permission(INTENTION, access, name)


def is_hidden(principal: Principal, permission: Permission) -> bool:
    """Whether a permission must be hidden from a token, because the token may not read the resource."""
    return permission.hidden_as is not None and not principal.authorizer.allows(
        permission.resource, permission.name, READ
    )


def denial_message(principal: Principal, permission: Permission) -> str:
    """Return Consul's error text for a missing permission."""
    if permission.hidden_as is not None and is_hidden(principal, permission):
        permission = permission.hidden_as
    anonymous = is_anonymous(principal)
    who = "anonymous token" if anonymous else f"token with AccessorID '{principal.accessor_id}'"
    text = f"Permission denied: {who} lacks permission '{permission.resource}:{access_keyword(permission.access)}'"
    if permission.resource not in SINGLETON_RESOURCES and (permission.name or permission.scope == ONE):
        text += f" on {json.dumps(permission.name, ensure_ascii=False)}"
    if permission.scope == BELOW and principal.authorizer.allows(
        permission.resource, permission.name, permission.access
    ):
        text += ": it is needed for everything under that prefix, but a more specific rule restricts it"
    if anonymous:
        text += ". The anonymous token is used implicitly when a request does not specify a token."
    return text


def first_missing(principal: Principal, permissions: Iterable[Permission]) -> Permission | None:
    """Return the first permission that the token lacks, or None."""
    authorizer = principal.authorizer
    if not authorizer.allows_everything:
        for permission in permissions:
            if not permission.is_granted(authorizer):
                return permission
    return None


def service_write(name: str) -> Permission:
    """The permission to register a service or get its certificate."""
    return Permission("service", WRITE, name)


def node_write(name: str) -> Permission:
    """The permission to change a node."""
    return Permission("node", WRITE, name)
