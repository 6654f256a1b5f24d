"""Converts tokens, policies and roles from ``/v1/acl`` request bodies to rows, and from rows to responses."""

import base64
import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec import UNSET

from node.api.http.requests.body import IndexedBody
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.acl import LinkRow, PolicyRow, RoleRow, ServiceIdentityRow, TemplatedPolicyRow, TokenRow
from raftstate.acl import TEMPLATES, BadRules, BadTemplate, parse_rules, rules_of
from raftstate.acl.rules import without_empty_levels
from raftstate.model.rows.acl import (
    ANONYMOUS_ID,
    NodeIdentity,
    Policy,
    Role,
    ServiceIdentity,
    TemplatedPolicy,
    TemplateVariables,
    Token,
)
from raftstate.model.values.clean import Name
from raftstate.model.values.input_warnings import warn
from raftstate.model.wire import Wire, consul_name, from_fields_of

HIDDEN = "<hidden>"
"""Placeholder for a redacted secret."""


class Link(Wire, frozen=True):
    """A policy or role reference: by ID, or by name if there is no ID."""

    id: Name = ""
    name: Name = ""


class PolicyBody(IndexedBody, frozen=True):
    """``PUT /v1/acl/policy``."""

    id: str = ""
    name: Name = ""
    description: str = ""
    rules: str = ""
    datacenters: tuple[str, ...] | None = ()
    hash: str | None = None


class TemplatedPolicyBody(Wire, frozen=True):
    """A builtin policy template with its variables. ``TemplateID`` is accepted because Consul returns it."""

    template_name: Name = ""
    template_id: str = ""
    template_variables: TemplateVariables | None = None
    datacenters: tuple[str, ...] | None = ()


class RoleBody(IndexedBody, frozen=True):
    """``PUT /v1/acl/role``."""

    id: str = ""
    name: Name = ""
    description: str = ""
    policies: tuple[Link, ...] | None = ()
    service_identities: tuple[ServiceIdentity, ...] | None = ()
    node_identities: tuple[NodeIdentity, ...] | None = ()
    templated_policies: tuple[TemplatedPolicyBody, ...] | None = ()
    hash: str | None = None


class TokenBody(IndexedBody, frozen=True):
    """``PUT /v1/acl/token``."""

    accessor_id: str = ""
    secret_id: str = ""
    name: str = ""
    """Accepted only if empty, which is how newer clients send it."""
    description: str | None = None
    policies: tuple[Link, ...] | None = ()
    roles: tuple[Link, ...] | None = ()
    service_identities: tuple[ServiceIdentity, ...] | None = ()
    node_identities: tuple[NodeIdentity, ...] | None = ()
    templated_policies: tuple[TemplatedPolicyBody, ...] | None = ()
    local: bool | None = None
    expiration_time: str | None = None
    expiration_ttl: str | int | None = msgspec.field(default=None, name="ExpirationTTL")
    auth_method: str = ""
    create_time: str = ""
    hash: str | None = None


_IDENTITY = re.compile(r"[a-z0-9]([a-z0-9_-]*[a-z0-9])?")
"""The names that Consul accepts in a service identity."""


def service_identities(provided: tuple[ServiceIdentity, ...] | None) -> tuple[ServiceIdentity, ...]:
    """Return the service identities of a token or role, with a warning for a name that Consul would reject."""
    for item in provided or ():
        if not _IDENTITY.fullmatch(item.service_name):
            warn(
                f"service identity {item.service_name[:80]!r} works here, but could not be moved to Consul, which"
                " allows only lowercase letters, digits, hyphens and underscores"
            )
    return provided or ()


def templated_policies_from(provided: tuple[TemplatedPolicyBody, ...] | None) -> tuple[TemplatedPolicy, ...]:
    """Return the templated policies of a token or role. Raises BadRequest that names the template."""
    rows: dict[TemplatedPolicy, None] = {}
    for item in provided or ():
        variables = item.template_variables
        if variables is not None and not variables.name:
            variables = None
        try:
            rules_of(item.template_name, variables.name if variables else "")
        except BadTemplate as error:
            raise BadRequest(f"TemplatedPolicies: {error}") from None
        if item.template_id not in ("", TEMPLATES[item.template_name].id):
            raise BadRequest(
                f"TemplatedPolicies: TemplateID {item.template_id[:80]!r} does not match {item.template_name}"
            )
        rows[TemplatedPolicy(item.template_name, variables, item.datacenters or ())] = None
    return tuple(rows)


def resolve_links(what: str, links: Sequence[Link] | None, names: dict[str, str]) -> tuple[str, ...]:
    """Return the IDs of linked rows. Raises BadRequest if a linked row does not exist."""
    by_name = {name: id for id, name in names.items()}
    ids: dict[str, None] = {}
    for link in links or ():
        id = link.id.lower() or by_name.get(link.name, "")
        if id not in names:
            raise BadRequest(f"{what}: No such ACL {what.lower()} with {'ID' if link.id else 'name'} "
                             f'"{(link.id or link.name)[:80]}"')  # fmt: skip
        ids[id] = None
    return tuple(ids)


def policy_from_body(id: str, body: PolicyBody) -> Policy:
    """Build a policy from a request body. Raises BadRequest, naming the invalid rule."""
    rules = without_empty_levels(body.rules)
    if rules != body.rules:
        warn('Rules: fields with an empty level, such as operator = "", have no effect, and were removed')
    try:
        parse_rules(rules, new=True)
    except BadRules as error:
        raise BadRequest(f"Rules: {error}") from None
    return Policy(id, body.name, body.description, rules, body.datacenters or ())


def role_from_body(id: str, body: RoleBody, policies: dict[str, str]) -> Role:
    """Build a role from a request body. ``policies`` maps IDs to names."""
    return Role(
        id,
        body.name,
        body.description,
        resolve_links("Policy", body.policies, policies),
        service_identities(body.service_identities),
        body.node_identities or (),
        templated_policies=templated_policies_from(body.templated_policies),
    )


def _hash(*parts: Any) -> str:
    """Return a digest of a row's content, which clients use to detect changes."""
    return base64.b64encode(hashlib.blake2b(json.dumps(parts).encode(), digest_size=32).digest()).decode()


def _identities(row: Token | Role) -> dict[str, Any]:
    """Return the response fields for a row's identities and templated policies. Most rows need none."""
    if not (row.service_identities or row.node_identities or row.templated_policies):
        return {}
    return {
        "service_identities": tuple(
            from_fields_of(ServiceIdentityRow, identity) for identity in row.service_identities
        ),
        "node_identities": row.node_identities,
        "templated_policies": tuple(from_fields_of(TemplatedPolicyRow, policy) for policy in row.templated_policies),
    }


def _to_builtins(fields: dict[str, Any]) -> dict[str, Any]:
    return {consul_name(name): msgspec.to_builtins(value) for name, value in fields.items() if value}


def _links(ids: tuple[str, ...], names: Mapping[str, str]) -> tuple[LinkRow, ...]:
    """Return links, omitting those to deleted rows."""
    return tuple([LinkRow(id=item, name=names[item]) for item in ids if item in names]) if ids else ()


def policy_row(row: Policy, *, listed: bool = False) -> PolicyRow:
    """Return the response for a policy. Lists omit the rules."""
    digest = _hash(row.name, row.description, row.rules, row.datacenters)
    return from_fields_of(PolicyRow, row, rules=UNSET if listed else row.rules, hash=digest)


def role_row(row: Role, policies: Mapping[str, str]) -> RoleRow:
    """Return the response for a role. ``policies`` maps IDs to names."""
    identities = _identities(row)
    digest = _hash(row.name, row.description, row.policies, _to_builtins(identities))
    return from_fields_of(RoleRow, row, policies=_links(row.policies, policies), hash=digest, **identities)


def token_hash(row: Token) -> str:
    """Return the digest in a token's response."""
    return _hash(row.description, row.policies, row.roles, _to_builtins(_identities(row)), row.local)


def token_row(
    row: Token, policies: Mapping[str, str], roles: Mapping[str, str], secret: str = "", digest: str = ""
) -> TokenRow:
    """Return the response for a token. ``policies`` and ``roles`` map IDs to names. ``digest``: its `token_hash`."""
    return TokenRow(  # `from_fields_of` would double the time for a list of all tokens
        accessor_id=row.accessor_id,
        description=row.description,
        local=row.local,
        auth_method=row.auth_method,
        expiration_time=row.expiration_time,
        create_index=row.create_index,
        modify_index=row.modify_index,
        secret_id=secret or ("anonymous" if row.accessor_id == ANONYMOUS_ID else HIDDEN),
        policies=_links(row.policies, policies),
        roles=_links(row.roles, roles),
        create_time=row.create_time or "0001-01-01T00:00:00Z",
        hash=digest or token_hash(row),
        **_identities(row),
    )
