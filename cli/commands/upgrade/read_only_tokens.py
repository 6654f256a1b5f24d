"""The tokens and roles that gain ``acl:read`` with the new default ``read-only-reads-acls`` of release 0.11.0."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected
from raftstate.model.rows.acl import READ_ONLY_ID, READ_ONLY_NAME
from raftstate.model.rows.new_defaults import READ_ONLY_READS_ACLS

if TYPE_CHECKING:
    from node.api.client.results import RoleRow, TokenRow

_CHANGE = f"it gains acl:read through {READ_ONLY_NAME} if you turn on {READ_ONLY_READS_ACLS.name}"
_REMEDY = 'to prevent that, first add a policy with acl = "deny"'


def holders_of_read_only_policy(inventory: Inventory) -> Iterator[Affected]:
    """Yield each token and role that links to the policy."""
    for token in inventory.read(inventory.api.acl.tokens.all()) or ():
        if _has_policy(token):
            yield Affected("token", token["AccessorID"], _CHANGE, _REMEDY)
    for role in inventory.read(inventory.api.acl.roles.all()) or ():
        if _has_policy(role):
            yield Affected("role", role["Name"], _CHANGE, _REMEDY)


def _has_policy(holder: TokenRow | RoleRow) -> bool:
    return any(link["ID"] == READ_ONLY_ID for link in holder.get("Policies") or ())
