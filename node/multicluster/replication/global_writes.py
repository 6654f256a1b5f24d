"""Which writes change global objects, and how their check-and-set conditions cross datacenters. Pure.

A replicated object has different indexes in each datacenter. So a secondary turns each condition "the ModifyIndex is
N" into a fingerprint of the content that it has at N, and the primary turns that into its own index of that content.
"""

import hashlib
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from msgspec.structs import replace

from node.errors import BadRequest, Refused
from raftstate.entries.key_material import without_secrets
from raftstate.model.rows.acl import Policy, Role, Token
from raftstate.state import commands as c
from raftstate.state import config_entries, intentions, refusal
from raftstate.state.batch import name_of
from raftstate.state.global_objects import LOCAL_KINDS, without_indexes
from raftstate.state.store import Store

AclWrite = (
    c.UpsertToken | c.DeleteToken | c.UpsertPolicy | c.DeletePolicy | c.UpsertRole | c.DeleteRole
    | c.DeleteGlobalLoginTokens
)  # fmt: skip
GlobalWrite = (
    AclWrite | c.SetConfigEntry | c.DeleteConfigEntry | c.UpsertIntention | c.DeleteIntention | c.SetEntryJwt
    | c.Batch | c.BootstrapACL
)  # fmt: skip
"""The commands that may change global objects."""
TAGS = frozenset(kind.tag() for kind in GlobalWrite.__args__)
_NO_MATCH = -1
"""An index that no row has."""
_decoder = msgspec.msgpack.Decoder(GlobalWrite)


def decode_write(data: bytes | msgspec.Raw) -> GlobalWrite:
    """Decode a command. Raises BadRequest."""
    try:
        command: GlobalWrite = _decoder.decode(data)
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"malformed command: {error}") from None
    return command


def is_global_write(store: Store, command: Any) -> bool:
    """Whether a command belongs in the primary. Raises Refused for a batch that mixes global and local changes."""
    match command:
        case c.UpsertToken():
            return not command.token.local
        case c.DeleteToken():
            row = store.tokens.rows.get(command.accessor_id)
            return row is None or not row.local
        case c.SetConfigEntry() | c.DeleteConfigEntry():
            return command.kind not in LOCAL_KINDS
        case c.Batch():
            examples = {is_global_write(store, change.command): change.command for change in command.changes}
            if len(examples) > 1:
                raise Refused(
                    f"one batch cannot change both {name_of(examples[True])}, which the primary datacenter stores, "
                    f"and {name_of(examples[False])}, which is local to this one: apply them separately"
                )
            return True in examples
        case _:
            return command.tag() in TAGS


def require_no_local_token(store: Store, command: Any) -> None:
    """In a secondary: reject a global token that would replace a local one when it replicates. Raises Refused."""
    if isinstance(command, c.UpsertToken):
        token = command.token
        tokens = store.tokens
        others = {
            "AccessorID": tokens.rows.get(token.accessor_id),
            "SecretID": tokens.by_secret_hash.get(token.secret_hash),
        }
        for field, other in others.items():
            if other is not None and other.local:
                raise Refused(f"Invalid Token: {field} is already in use by a local token", http_status=400)


def map_changes(command: Any, change: Callable[[Any], Any]) -> Any:
    """Apply a function to a command, or to each command of a batch."""
    if isinstance(command, c.Batch):
        return c.Batch(tuple(replace(item, command=change(item.command)) for item in command.changes))
    return change(command)


def with_resolved_instances(store: Store, command: Any) -> Any:
    """Resolve an intention's instance IDs in the local catalog, where its author sees them. Raises Refused."""
    if not isinstance(command, c.UpsertIntention) or not command.resolve:
        return command
    try:
        row = intentions.resolve_intention(store, command.intention, resolve=True)
    except refusal.Refused as error:
        problem = error.refusal
        raise Refused(problem.message, reason=problem.code, http_status=problem.http_status) from None
    sides = ((row.source_service, row.source_name), (row.destination_service, row.destination_name))
    # Without resolution, the name of a service that contains a colon would be read as service:instance.
    return replace(command, intention=row, resolve=any(not service and ":" in name for service, name in sides))


def fingerprints_of(store: Store, command: Any) -> tuple[bytes, ...]:
    """In a secondary: return a fingerprint for each of a command's conditions; empty if it does not hold locally."""
    fingerprints = []

    def record(subject: Any, index: int) -> int:
        stored_index, fingerprint = _version(store, subject)
        fingerprints.append(fingerprint if stored_index == index else b"")
        return index

    _map_conditions(command, record)
    return tuple(fingerprints)


def with_own_indexes(store: Store, command: Any, fingerprints: Iterable[bytes]) -> Any:
    """In the primary: return the command with conditions that hold if the fingerprints match."""
    remaining = iter(fingerprints)

    def translate(subject: Any, index: int) -> int:
        stored_index, fingerprint = _version(store, subject)
        return stored_index if next(remaining, b"") == fingerprint else _NO_MATCH

    return _map_conditions(command, translate)


def _map_conditions(command: Any, change: Callable[[Any, int], int]) -> Any:
    """Replace each check-and-set index, except 0 ("does not exist"), which means the same everywhere."""
    if isinstance(command, c.Batch):
        return c.Batch(
            tuple(
                c.BatchChange(_map_conditions(item.command, change), item.index and change(item.command, item.index))
                for item in command.changes
            )
        )
    index = getattr(command, "cas_index", None)
    return replace(command, cas_index=change(command, index)) if index else command


def _version(store: Store, command: Any) -> tuple[int, bytes]:
    """Return the ModifyIndex and the fingerprint of the object that a command changes."""
    index = 0
    content = None
    if isinstance(command, c.SetConfigEntry | c.DeleteConfigEntry):
        if (entry := config_entries.get(store, command.kind, command.name).value) is not None:
            index = entry["ModifyIndex"]
            content = without_secrets(command.kind, entry) | {"CreateIndex": 0, "ModifyIndex": 0}
    elif (row := _stored_row(store, command)) is not None:
        index = row.modify_index
        content = without_indexes(replace(row, sealed_secret=b"") if isinstance(row, Token) else row)
    return index, hashlib.sha256(msgspec.msgpack.encode(content, order="deterministic")).digest()


def _stored_row(store: Store, command: Any) -> Any:
    match command:
        case c.UpsertToken():
            return store.tokens.rows.get(command.token.accessor_id)
        case c.UpsertPolicy(policy=Policy(id=id)) | c.DeletePolicy(id=id):
            return store.acl_policies.rows.get(id)
        case c.UpsertRole(role=Role(id=id)) | c.DeleteRole(id=id):
            return store.acl_roles.rows.get(id)
        case c.DeleteIntention():
            return store.intentions.by_id.get(command.id)
        case c.UpsertIntention():
            try:
                return intentions.stored_for_pair(store, command)
            except refusal.Refused:
                return None  # the state machine reports it
        case _:
            return None
