"""Copies Consul's tokens with their secrets, including those of logins."""

import hashlib
from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.backend.acl.tokens import lookup_key
from node.migration.clusters import Lictor
from node.migration.consul_files import set_fields
from node.migration.importing.rows import HIDDEN
from raftstate.model.rows.acl import Token
from raftstate.model.rows.migration import TOKEN_VERSION
from raftstate.state.commands import MirrorToken
lazy from node.api.client.results import PolicyRow, RoleRow, TokenRow

_LEGACY = "it is a legacy token: convert it with consul acl token update -upgrade-legacy"
Ids = Mapping[str, str]
"""Lictor's IDs by name."""


def copy_tokens(consul: ApiClient, lictor: Lictor) -> list[str]:
    """Update the copies, and return what could not be copied. Raises UserFacingError."""
    rows = {row["AccessorID"]: row for row in consul.acl.tokens.all().fetch()}
    versions = lictor.token_versions()
    policies = _ids(lictor.api.acl.policies.all().fetch())
    roles = _ids(lictor.api.acl.roles.all().fetch())
    for accessor_id in versions.keys() - rows.keys():
        lictor.write(MirrorToken(accessor_id))
    problems = []
    for accessor_id, row in rows.items():
        if dict(row).get("Legacy"):  # only Consul has this field
            problems.append(f"token {accessor_id}: {_LEGACY}")
            continue
        try:
            token = _without_secret(row, policies, roles)
            if versions.get(accessor_id) != token.document[TOKEN_VERSION]:
                secret = _secret_of(consul, row)
                secret_hash = lookup_key(secret)  # empty for the anonymous token
                command = MirrorToken(accessor_id, replace(token, secret_hash=secret_hash))
                lictor.write(command, secret if secret_hash else "")
        except (Rejected, msgspec.ValidationError) as error:
            problems.append(f"token {accessor_id}: {error}")
    return problems


def _ids(rows: Iterable[PolicyRow | RoleRow]) -> Ids:
    return {row["Name"]: row["ID"] for row in rows}


def _without_secret(row: TokenRow, policies: Ids, roles: Ids) -> Token:
    fields = set_fields(row)
    # A link that is not copied yet keeps Consul's ID, so the write is rejected instead of losing a deny rule.
    fields["Policies"] = [policies.get(link["Name"], link["ID"]) for link in fields.get("Policies", ())]
    fields["Roles"] = [roles.get(link["Name"], link["ID"]) for link in fields.get("Roles", ())]
    for template in fields.get("TemplatedPolicies", ()):
        if variables := template.get("TemplateVariables"):
            template["TemplateVariables"] = {key.lower(): value for key, value in variables.items()}
    token = msgspec.convert({"AccessorID": "", **fields, "SecretHash": ""}, Token)
    version = hashlib.sha256(msgspec.json.encode((token, row.get("CreateIndex")))).hexdigest()[:16]
    return replace(token, document={TOKEN_VERSION: version})


def _secret_of(consul: ApiClient, row: TokenRow) -> str:
    """Return a token's secret, which older versions of Consul do not list."""
    secret = row.get("SecretID") or consul.acl.tokens.by_id(row["AccessorID"]).fetch()["SecretID"]
    if secret == HIDDEN:
        raise Rejected("its secret is hidden: pass a management token with -from-token-file", 403)
    return secret
