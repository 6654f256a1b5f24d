"""Needs: the permissions that a request requires, and the error texts for a token that lacks one.

The texts are those of Consul's agent, which users search for.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

import msgspec

from node.acl_tokens import Bearer, is_anonymous
from raftstate.acl import READ, WRITE, Authorizer
from raftstate.acl.rules import INTENTION, SINGLETON_RESOURCES, access_keyword

ONE, BELOW, ALL, ANY = "one", "below", "all", "any"
"""Scope of a need: one name, all names with that prefix, every name, or at least one name."""


class Need(msgspec.Struct, frozen=True):
    """A permission that a request requires."""

    resource: str
    access: int
    name: str = ""
    scope: str = ONE
    otherwise: Need | None = None
    """An alternative permission."""
    hidden_as: Need | None = None
    """The permission to report as missing if the token may not even read the resource, whose name was looked up
    rather than given in the request."""

    def known_as(self, provided: Need) -> Need:
        """Return this need for a resource that the request identifies indirectly, such as by ID."""
        return msgspec.structs.replace(self, hidden_as=provided)

    def met(self, authorizer: Authorizer) -> bool:
        """Whether the authorizer grants the permission or its alternative."""
        return self._granted(authorizer) or (self.otherwise is not None and self.otherwise.met(authorizer))

    def _granted(self, authorizer: Authorizer) -> bool:
        if self.scope == ONE:
            return authorizer.allows(self.resource, self.name, self.access)
        if self.scope == BELOW:
            return authorizer.allows_below(self.resource, self.name, self.access)
        if self.scope == ALL:
            return authorizer.allows_all(self.resource, self.access)
        return authorizer.allows_any(self.resource, self.access)


def intention_need(name: str, access: int) -> Need:
    """Return the permission for a service's intentions. For ``*``, a read needs any service, a write all."""
    if name == "*":
        return Need(INTENTION, access, "", ANY if access == READ else ALL)
    return Need(INTENTION, access, name)


def is_hidden(bearer: Bearer, need: Need) -> bool:
    """Whether a need must be hidden from a token, because the token may not read the resource."""
    return need.hidden_as is not None and not bearer.authorizer.allows(need.resource, need.name, READ)


def lacks(bearer: Bearer, need: Need) -> str:
    """Return Consul's error text for a missing permission."""
    if need.hidden_as is not None and is_hidden(bearer, need):
        need = need.hidden_as
    anonymous = is_anonymous(bearer)
    who = "anonymous token" if anonymous else f"token with AccessorID '{bearer.accessor_id}'"
    text = f"Permission denied: {who} lacks permission '{need.resource}:{access_keyword(need.access)}'"
    if need.resource not in SINGLETON_RESOURCES and (need.name or need.scope == ONE):
        text += f" on {json.dumps(need.name, ensure_ascii=False)}"
    if anonymous:
        text += ". The anonymous token is used implicitly when a request does not specify a token."
    return text


def first_unmet(bearer: Bearer, needs: Iterable[Need]) -> Need | None:
    """Return the first need that the token does not meet, or None."""
    authorizer = bearer.authorizer
    return None if authorizer.allows_everything else next((need for need in needs if not need.met(authorizer)), None)


def service_write(name: str) -> Need:
    """The permission to register a service or get its certificate."""
    return Need("service", WRITE, name)


def node_write(name: str) -> Need:
    """The permission to change a node."""
    return Need("node", WRITE, name)
