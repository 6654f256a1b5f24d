"""ACL commands and queries: tokens (looked up by the hash of their secret), roles and policies.

Built-in objects are not stored: the policies ``global-management`` and ``builtin/global-read-only``, and the
anonymous token until it is changed. References to a deleted role or policy remain, and are ignored.
"""

import re

import msgspec

from raftstate.acl.templates import FORMER_READ_ONLY_RULES, MANAGEMENT_RULES, READ_ONLY_RULES, BadTemplate, rules_of
from raftstate.model.rows.acl import (
    ANONYMOUS_ID,
    BUILTIN_NAMES,
    BUILTIN_PREFIX,
    MANAGEMENT_ID,
    READ_ONLY_ID,
    Bootstrap,
    Policy,
    Role,
    TemplatedPolicy,
    Token,
)
from raftstate.model.rows.new_defaults import READ_ONLY_READS_ACLS, choices
from raftstate.state.changes import WatchKey
from raftstate.state.commands import (
    BootstrapACL,
    DeletePolicy,
    DeleteRole,
    DeleteToken,
    UpsertPolicy,
    UpsertRole,
    UpsertToken,
)
from raftstate.state.levels import has_default
from raftstate.state.names import require_description, require_name, require_service_name
from raftstate.state.refusal import CONFLICT, INVALID, Refused
from raftstate.state.replication_tables import replication_state
from raftstate.state.result import ReadResult, scan_of
from raftstate.state.step import Step, cas_matches
from raftstate.state.store import Store
from raftstate.state.stored_names import NEW_DEFAULTS_KEY
from raftstate.state.table import in_order

_SHA256 = re.compile("[0-9a-f]{64}")
_POLICY_NAME = re.compile("(?=.{1,128}$)[A-Za-z0-9_-]+(/[A-Za-z0-9_-]*)?")
_ROLE_NAME = re.compile("[A-Za-z0-9_-]{1,256}")
DESCRIPTION_MAX = 4096
RULES_BYTES_MAX = 64 * 1024
SEALED_BYTES_MAX = 4096
LINKS_MAX = 256
"""The maximum length of each list of policies, roles or identities in a token or role."""

BUILTIN_POLICIES = {
    id: Policy(id, BUILTIN_NAMES[id], f"Builtin policy that grants {what}", rules, create_index=1, modify_index=1)
    for id, what, rules in (
        (MANAGEMENT_ID, "everything", MANAGEMENT_RULES),
        (READ_ONLY_ID, "every read", READ_ONLY_RULES),
    )
}
_FORMER_READ_ONLY = msgspec.structs.replace(
    BUILTIN_POLICIES[READ_ONLY_ID],
    description="Builtin policy that grants every read but those of access control itself",
    rules=FORMER_READ_ONLY_RULES,
)
ANONYMOUS = Token(ANONYMOUS_ID, "", description="Anonymous Token", create_index=1, modify_index=1)
ACL = ("acl",)
"""The watch key that every ACL change triggers.

A watcher of one token watches only that token's rows (`linked_watch_keys`), so that an agent with many cached tokens
does not refetch them all whenever one is created.
"""
RULES_KEYS = (ACL, NEW_DEFAULTS_KEY)
"""The watch keys on which the rules of policies depend."""


def upsert(step: Step, command: UpsertToken) -> bool:
    """Write a token."""
    token, tokens = command.token, step.store.tokens
    if command.only_first and tokens.rows:
        return False
    old = tokens.rows.get(token.accessor_id)
    if not cas_matches(command.cas_index, old):
        return False
    _check_token(step.store, token)
    store_token(step, token)
    return True


def _check_token(store: Store, token: Token) -> None:
    require_name(token.accessor_id, "accessor id")
    if token.accessor_id == ANONYMOUS_ID:
        if token.secret_hash or token.expiration_time:
            raise Refused(INVALID, "the anonymous token has no secret and does not expire")
    elif not _SHA256.fullmatch(token.secret_hash):
        raise Refused(INVALID, "secret_hash must be 64 lower-case hex digits: the secret itself is never stored")
    if len(token.sealed_secret) > SEALED_BYTES_MAX:
        raise Refused(INVALID, f"the sealed secret is longer than {SEALED_BYTES_MAX} bytes")
    require_description(token.description, "Description", DESCRIPTION_MAX)
    _check_links(store, token)
    _check_count("Roles", token.roles)
    for role_id in token.roles:
        if role_id not in store.acl_roles.rows:
            raise Refused(INVALID, f"Roles: no such ACL role with ID {role_id[:80]!r}")
    owner = store.tokens.by_secret_hash.get(token.secret_hash)
    if owner is not None and owner.accessor_id != token.accessor_id:
        raise Refused(CONFLICT, f"the secret is already used by token {owner.accessor_id}: generate a new one")


def store_token(step: Step, token: Token) -> None:
    """Write a token that has already been validated."""
    tokens = step.store.tokens
    old = tokens.rows.get(token.accessor_id)
    if not token.create_time:  # use the log's time, so that a retried write is identical
        token = msgspec.structs.replace(token, create_time=step.at if old is None else old.create_time)
    if old is not None and not token.sealed_secret and token.secret_hash == old.secret_hash:
        token = msgspec.structs.replace(token, sealed_secret=old.sealed_secret)
    row = step.stamp(token, old)
    if row is None:
        return
    tokens.put(row.accessor_id, row)
    if old is not None and old.secret_hash != row.secret_hash:
        step.touch_deleted("token-secret", old.secret_hash)
    step.touch(*ACL)
    step.touch("tokens")
    step.touch("token", row.accessor_id)
    step.touch("token-secret", row.secret_hash)


def delete(step: Step, command: DeleteToken) -> bool:
    """Delete a token."""
    if command.accessor_id == ANONYMOUS_ID:
        raise Refused(INVALID, "Delete operation not permitted on the anonymous token: remove its policies instead")
    row = step.store.tokens.remove(command.accessor_id)
    if row is None:
        return False
    step.touch(*ACL)
    step.touch("tokens")
    step.touch_deleted("token", row.accessor_id)
    step.touch_deleted("token-secret", row.secret_hash)
    return True


def bootstrap(step: Step, command: BootstrapACL) -> bool:
    """Write the first token, and return whether it was written. A reset needs the last bootstrap's index."""
    existing = step.store.acl_bootstrap.rows.get("")
    if existing is not None and command.reset_index != existing.modify_index:
        return False
    _check_token(step.store, command.token)
    store_token(step, command.token)
    step.put(step.store.acl_bootstrap, Bootstrap(command.token.accessor_id))
    step.touch(*ACL)
    return True


def upsert_policy(step: Step, command: UpsertPolicy) -> bool:
    """Write a policy. Its rules are stored as text, and parsed where they are enforced."""
    policy, policies = command.policy, step.store.acl_policies
    old = policies.rows.get(policy.id)
    if not cas_matches(command.cas_index, old):
        return False
    require_name(policy.id, "policy id")
    if policy.id in BUILTIN_POLICIES:
        raise Refused(INVALID, f"Changing the builtin policy {BUILTIN_POLICIES[policy.id].name} is not permitted")
    if not _POLICY_NAME.fullmatch(policy.name):
        raise Refused(
            INVALID,
            f"Name {policy.name[:80]!r} is invalid: use 1 to 128 letters, digits, hyphens and underscores, and at "
            "most one slash after the first character",
        )
    if policy.name.startswith(BUILTIN_PREFIX):
        raise Refused(INVALID, f"Name {policy.name!r} is invalid: the prefix {BUILTIN_PREFIX} is reserved")
    require_description(policy.description, "Description", DESCRIPTION_MAX)
    if len(policy.rules.encode()) > RULES_BYTES_MAX:
        raise Refused(INVALID, f"Rules are longer than {RULES_BYTES_MAX} bytes: use several policies")
    _check_count("Datacenters", policy.datacenters)
    owner = _policy_by_name(step.store, policy.name)
    if owner is not None and owner.id != policy.id:
        raise Refused(CONFLICT, f"Invalid Policy: A Policy with Name {policy.name!r} already exists")
    step.put(policies, policy, ACL, ("acl-policy", policy.id))
    return True


def delete_policy(step: Step, command: DeletePolicy) -> bool:
    """Delete a policy; tokens and roles that have it lose what it granted."""
    if command.id in BUILTIN_POLICIES:
        raise Refused(
            INVALID, f"Delete operation not permitted on the builtin {BUILTIN_POLICIES[command.id].name} policy"
        )
    return step.remove(step.store.acl_policies, command.id, ACL, deleted=("acl-policy", command.id))


def upsert_role(step: Step, command: UpsertRole) -> bool:
    """Write a role."""
    role, roles = command.role, step.store.acl_roles
    old = roles.rows.get(role.id)
    if not cas_matches(command.cas_index, old):
        return False
    require_name(role.id, "role id")
    if not _ROLE_NAME.fullmatch(role.name):
        raise Refused(
            INVALID, f"Name {role.name[:80]!r} is invalid: use 1 to 256 letters, digits, hyphens and underscores"
        )
    require_description(role.description, "Description", DESCRIPTION_MAX)
    _check_links(step.store, role)
    owner = roles.by_name.get(role.name)
    if owner is not None and owner.id != role.id:
        raise Refused(CONFLICT, f"Invalid Role: A Role with Name {role.name!r} already exists")
    step.put(roles, role, ACL, ("acl-role", role.id))
    return True


def delete_role(step: Step, command: DeleteRole) -> bool:
    """Delete a role; tokens that have it lose what it granted."""
    return step.remove(step.store.acl_roles, command.id, ACL, deleted=("acl-role", command.id))


def template_rules(row: TemplatedPolicy) -> str:
    """Return the rules of a templated policy. Raises BadTemplate."""
    return rules_of(row.template_name, row.template_variables.name if row.template_variables else "")


def _check_links(store: Store, row: Token | Role) -> None:
    _check_count("Policies", row.policies)
    _check_count("ServiceIdentities", row.service_identities)
    _check_count("NodeIdentities", row.node_identities)
    for policy_id in row.policies:
        if policy_of(store, policy_id) is None:
            raise Refused(INVALID, f"Policies: no such ACL policy with ID {policy_id[:80]!r}")
    for service in row.service_identities:
        require_service_name(service.service_name, "ServiceIdentities.ServiceName")
    for node in row.node_identities:
        require_name(node.node_name, "NodeIdentities.NodeName")
    _check_count("TemplatedPolicies", row.templated_policies)
    for templated in row.templated_policies:
        try:
            template_rules(templated)
        except BadTemplate as error:
            raise Refused(INVALID, f"TemplatedPolicies: {error}") from None
        if templated.template_variables is not None and templated.template_variables.name:
            require_service_name(templated.template_variables.name, "TemplatedPolicies.TemplateVariables.name")


def _check_count(what: str, links: tuple[object, ...]) -> None:
    if len(links) > LINKS_MAX:
        raise Refused(INVALID, f"{what} has {len(links)} entries; the maximum is {LINKS_MAX}")


def policy_of(store: Store, policy_id: str) -> Policy | None:
    """Return a policy by id, builtin or stored."""
    if policy_id == READ_ONLY_ID and not _read_only_reads_acls(store):
        return _FORMER_READ_ONLY
    return BUILTIN_POLICIES.get(policy_id) or store.acl_policies.rows.get(policy_id)


def _read_only_reads_acls(store: Store) -> bool:
    """A new secondary datacenter may hold the tokens of an upgraded primary, so it follows only the shared entry."""
    if replication_state(store) is None:
        return has_default(store, READ_ONLY_READS_ACLS)
    mesh = store.config_entries.rows.get(("mesh", "mesh"))
    return mesh is not None and choices(mesh.entry).get(READ_ONLY_READS_ACLS.name, False)


def _builtin_policies(store: Store) -> list[Policy]:
    return [row for id in BUILTIN_POLICIES if (row := policy_of(store, id)) is not None]


def _policy_by_name(store: Store, name: str) -> Policy | None:
    for policy in _builtin_policies(store):
        if policy.name == name:
            return policy
    return store.acl_policies.by_name.get(name)


def token(store: Store, accessor_id: str = "", secret_hash: str = "") -> ReadResult:
    """A token by its accessor ID (case-insensitive) or by the hash of its secret; None if there is no such token."""
    if accessor_id:
        default = ANONYMOUS if accessor_id == ANONYMOUS_ID else None
        row = store.tokens.rows.get(accessor_id, default)
        if row is None:
            lower_id = accessor_id.lower()
            row = next((row for id, row in store.tokens.rows.items() if id.lower() == lower_id), None)
        if row is None:
            return store.result(None, ("token", accessor_id))
        return store.result(row, ("token", row.accessor_id), *linked_watch_keys(store, row))
    return store.result(store.tokens.by_secret_hash.get(secret_hash), ("token-secret", secret_hash))


def linked_watch_keys(store: Store, row: Token) -> list[WatchKey]:
    """Return the watch keys of the roles and policies that a token links to, including deleted ones."""
    keys: list[WatchKey] = [("acl-policy", policy_id) for policy_id in row.policies]
    for role_id in row.roles:
        keys.append(("acl-role", role_id))
        role = store.acl_roles.rows.get(role_id)
        if role is not None:
            keys.extend(("acl-policy", policy_id) for policy_id in role.policies)
    if ("acl-policy", READ_ONLY_ID) in keys:
        keys.append(NEW_DEFAULTS_KEY)
    return list(dict.fromkeys(keys))


def tokens(store: Store) -> ReadResult:
    """All tokens that are stored, by accessor id."""
    return store.result(in_order(store.tokens.rows), ("tokens",))


def list_redacted(store: Store) -> ReadResult:
    """All tokens, including the anonymous one, without the hashes of their secrets."""
    rows = in_order({ANONYMOUS_ID: ANONYMOUS} | store.tokens.rows)
    redacted_rows = scan_of(rows, lambda batch: [msgspec.structs.replace(row, secret_hash="") for row in batch])
    return store.result(redacted_rows, ACL)  # responses have the names of policies and roles


def policy(store: Store, id: str = "", name: str = "") -> ReadResult:
    """A policy by id or name, or None."""
    return store.result(policy_of(store, id) if id else _policy_by_name(store, name), *RULES_KEYS)


def policies(store: Store) -> ReadResult:
    """All policies by name, including the built-in ones."""
    rows = [*_builtin_policies(store), *store.acl_policies.rows.values()]
    return store.result(sorted(rows, key=lambda row: row.name), *RULES_KEYS)


def role(store: Store, id: str = "", name: str = "") -> ReadResult:
    """A role by id or name, or None."""
    return store.result(store.acl_roles.rows.get(id) if id else store.acl_roles.by_name.get(name), ACL)


def roles(store: Store) -> ReadResult:
    """All roles by name."""
    return store.result(sorted(store.acl_roles.rows.values(), key=lambda row: row.name), ACL)


def bootstrapped(store: Store) -> ReadResult:
    """The record of the ACL bootstrap, or None."""
    return store.result(store.acl_bootstrap.rows.get(""), ACL)
