"""Rejects an ACL write with which its caller would lock the operators out.

Only a token with ``acl:write`` can change ACLs, so that permission is lost only if a write takes it from its own
caller, or if the caller has it only from a configuration file, from which it can be removed at any time. This is
checked before the write is proposed: the state machine must apply whatever an older release accepted.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from functools import lru_cache
from itertools import chain
from typing import Any

from node.backend.acl.tokens import caller_token, lookup_key, principal_of
from node.errors import BadRequest
from raftstate.acl import DENY, WRITE
from raftstate.acl.templates import MANAGEMENT_RULES
from raftstate.model.rows.acl import ANONYMOUS_ID, MANAGEMENT_ID, Grants, Token
from raftstate.state import commands as c
from raftstate.state.acl_grants import grants_of
from raftstate.state.replication_tables import replication_state
from raftstate.state.store import Store
lazy from node.backend.interface import Applied
lazy from node.server.backend.backend import ServerBackend

Rules = tuple[str, ...]
_ACL_CHANGES = (c.UpsertToken, c.DeleteToken, c.UpsertPolicy, c.DeletePolicy, c.UpsertRole, c.DeleteRole)
_OWN_ACCESS = (
    "Deletion of the request's authorization token, or of its acl:write permission, is not permitted, because no "
    "other management token would remain"
)
_LAST_STORED = (
    "Deletion of the last stored management token, or of its permissions, is not permitted, because the request's "
    "own secret works only while it is in acl_token_file or acl.tokens.initial_management"
)
_ADVICE = "First create one that does not expire: lictor acl token create -policy-name global-management"


async def apply_unless_lockout(
    backend: ServerBackend, datacenter: str, turn: asyncio.Lock, command: c.Command, *, request_id: str | None = None
) -> Applied:
    """Apply a write of the current `caller_token`. Raises BadRequest if it `locks_out` the operators.

    ``turn`` orders the writes that may take access away, or two could each rely on what the other deletes.
    """
    secret_hash = lookup_key(caller_token.get())
    store = backend.replica.machine.store
    caller = _stored_caller(store, datacenter, secret_hash)
    changes = [change for change in _acl_changes(command) if _may_affect(change, caller)]
    if not changes:
        return await backend.apply(command, request_id=request_id)
    needs_turn = any(_changes_existing_access(store, datacenter, change) for change in changes)
    async with turn if needs_turn else nullcontext():
        # This server may not know yet that a management token was just created or deleted.
        await backend.catch_up((await backend.query("acl.bootstrap")).applied_index)
        store = backend.replica.machine.store
        if locks_out(store, datacenter, secret_hash, command):
            is_stored = _stored_caller(store, datacenter, secret_hash) is not None
            raise BadRequest(f"{_OWN_ACCESS if is_stored else _LAST_STORED}. {_ADVICE}")
        return await backend.apply(command, request_id=request_id)


def locks_out(store: Store, datacenter: str, secret_hash: str, command: c.Command) -> bool:
    """Whether a write leaves no permanent token in place of the last one, nor its caller a stored ``acl:write``.

    Tokens that expire or come from a login are not permanent. In a secondary datacenter, local ones do not count.
    """
    changes = _acl_changes(command)
    caller = _stored_caller(store, datacenter, secret_hash)
    if caller is None and not any(_changes_existing_access(store, datacenter, change) for change in changes):
        return False
    after, changed_tokens = _changed(store, changes)

    def grants(state: Store, tokens: Iterable[Token | None], is_enough: Callable[[Rules], bool]) -> bool:
        return any(token is not None and is_enough(grants_of(state, token, datacenter).rules) for token in tokens)

    if caller is not None and grants(after, [changed_tokens.get(caller.accessor_id, caller)], _writes_acls):
        return False
    replication = replication_state(store)
    needs_global = replication is not None and replication.is_secondary

    def permanent(tokens: Iterable[Token | None]) -> Iterator[Token]:
        lasting = (token for token in tokens if token and not (token.expiration_time or token.auth_method))
        return (token for token in lasting if not (token.local and needs_global))

    def remaining() -> Iterator[Token]:
        unchanged = (token for id, token in store.tokens.rows.items() if id not in changed_tokens)
        return permanent(chain(changed_tokens.values(), unchanged))

    if grants(after, (token for token in remaining() if MANAGEMENT_ID in token.policies), _is_management):
        return False  # the usual case, which needs no other token's rules
    return any(
        grants(store, permanent(store.tokens.rows.values()), is_enough) and not grants(after, remaining(), is_enough)
        for is_enough in (_is_management, _writes_acls)
    )


def _stored_caller(store: Store, datacenter: str, secret_hash: str) -> Token | None:
    """Return the caller's token; None if only a configuration file gives it ``acl:write``."""
    token = store.tokens.by_secret_hash.get(secret_hash) if secret_hash else store.tokens.rows.get(ANONYMOUS_ID)
    return token if _is_acl_writer(store, datacenter, token) else None


def _is_acl_writer(store: Store, datacenter: str, token: Token | None) -> bool:
    return token is not None and _writes_acls(grants_of(store, token, datacenter).rules)


def _changes_existing_access(store: Store, datacenter: str, change: c.Command) -> bool:
    """Whether a change is to a token with ``acl:write``, or to a policy or role that such a token could have."""
    match change:
        case c.UpsertToken(token=Token(accessor_id=id)) | c.DeleteToken(accessor_id=id):
            return _is_acl_writer(store, datacenter, store.tokens.rows.get(id))
        case c.UpsertPolicy(policy=policy):
            return policy.id in store.acl_policies.rows
        case c.UpsertRole(role=role):
            return role.id in store.acl_roles.rows
    return True


def _acl_changes(command: c.Command) -> list[c.Command]:
    writes = [change.command for change in command.changes] if isinstance(command, c.Batch) else [command]
    return [write for write in writes if isinstance(write, _ACL_CHANGES)]


def _may_affect(change: c.Command, caller: Token | None) -> bool:
    """Whether a change may alter the caller's permissions. Writing another token or a new policy cannot."""
    if caller is not None and isinstance(change, c.UpsertPolicy) and change.cas_index == 0:
        return bool(caller.roles) or change.policy.id in caller.policies  # an import may restore a deleted one
    if caller is None or not isinstance(change, c.UpsertToken):
        return True
    return change.token.accessor_id == caller.accessor_id


def _changed(store: Store, changes: Iterable[Any]) -> tuple[Store, dict[str, Token | None]]:
    """Return a store with the policies and roles after the changes, and the changed tokens; None for deleted ones."""
    after = Store(())
    policies = after.acl_policies.rows
    roles = after.acl_roles.rows
    policies.update(store.acl_policies.rows)
    roles.update(store.acl_roles.rows)
    tokens: dict[str, Token | None] = {}
    for change in changes:
        match change:
            case c.UpsertToken(token=token):
                tokens[token.accessor_id] = token
            case c.DeleteToken(accessor_id=accessor_id):
                tokens[accessor_id] = None
            case c.UpsertPolicy(policy=policy):
                policies[policy.id] = policy
            case c.DeletePolicy(id=id):
                policies.pop(id, None)
            case c.UpsertRole(role=role):
                roles[role.id] = role
            case c.DeleteRole(id=id):
                roles.pop(id, None)
    return after, tokens


def _is_management(rules: Rules) -> bool:
    return MANAGEMENT_RULES in rules and _writes_acls(rules)


@lru_cache(maxsize=64)
def _writes_acls(rules: Rules) -> bool:
    return principal_of(Grants("", "", rules), DENY).authorizer.allows("acl", "", WRITE)
