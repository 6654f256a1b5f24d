"""Commands and queries of replication from the primary datacenter, and the guard that protects a secondary's copy.

Replicated rows are stored without validation. The primary has validated them, and a large synchronization takes
several commands, between which a row may refer to one that has not arrived yet.
"""

from typing import Any

import msgspec
from msgspec.structs import replace

from raftstate.model.rows.acl import Bootstrap, Policy, Role, Token
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.replication import DiscardedChange, ObjectChange, ObjectKey, ReplicationState
from raftstate.state import acl, config_entries, entry_jwt, global_objects, hosts
from raftstate.state.acl import ACL
from raftstate.state.commands import ClearDiscardedChanges, ReplicateObjects, Reseal, SetReplicationState
from raftstate.state.entry_jwt import EntryJwt
from raftstate.state.global_objects import TABLES, is_global, object_key, row_key, table_of
from raftstate.state.intention_tables import intention_key, intention_watch_keys
from raftstate.state.levels import rules_of
from raftstate.state.refusal import CONFLICT, INVALID, Refused
from raftstate.state.replication_tables import DiscardedChanges, ReplicationStates, replication_state
from raftstate.state.result import ReadResult
from raftstate.state.setting_tables import ConfigEntry
from raftstate.state.step import Step, cas_matches
from raftstate.state.store import Store
from raftstate.state.table import in_order

STATE = ("replication",)
"""The watch key of the replication state."""
DISCARDED = ("discarded-changes",)
RESTORED = ("restored",)
"""Records the index of the last snapshot restore in a federated datacenter."""
_TABLE_TYPES = frozenset(TABLES.values())


def track_changes(step: Step, command: Any) -> None:
    """Record the global objects that a command has just changed.

    In a secondary datacenter, only `ReplicateObjects` may change them; any other command that does is rejected.
    """
    if type(command) is Reseal:
        return  # each datacenter seals its copy with its own key
    store = step.store
    for table, key, old in store.undo_log:
        if type(table) in _TABLE_TYPES and (is_global(old) or is_global(table.rows.get(key))):
            state = replication_state(store)
            if state is not None and state.is_secondary and not isinstance(command, ReplicateObjects):
                raise Refused(
                    CONFLICT,
                    f"{global_objects.name_of(table.rows.get(key) or old)} was not written, because this datacenter "
                    f"now replicates it from the primary datacenter {state.primary.datacenter}: repeat the request",
                )
            store.global_changes.record(step.index, object_key(table.name, key))


def set_state(step: Step, command: SetReplicationState) -> bool:
    """Write the replication state."""
    if not cas_matches(command.cas_index, replication_state(step.store)):
        return False
    step.put(step.store.of(ReplicationStates), command.state, STATE)
    return True


def replicate(step: Step, command: ReplicateObjects) -> bool:
    """Store the primary's versions of global objects."""
    state = replication_state(step.store)
    if state is None or not state.is_secondary or command.cas_index != state.modify_index:
        return False
    rows = [_decode(step.store, change) for change in command.changes]
    for change, new in zip(command.changes, rows, strict=True):
        old = table_of(step.store, change.key[0]).rows.get(row_key(change.key))
        if old is not None and new is None and not state.has_copy and is_own_host_token(step.store, old):
            acl.store_token(step, replace(old, local=True))
        _record_if_unreplicated(step, state, change.key, new)
    for change, new in zip(command.changes, rows, strict=True):
        if new is not None:
            _put(step, state, change.key, new)
        elif is_global(old := table_of(step.store, change.key[0]).rows.get(row_key(change.key))):
            _remove(step, old, change.key[0])
    if command.source_index:
        at = command.read_at or step.at
        synced = replace(state, source_index=command.source_index, has_copy=True, unreplicated=(0, 0), synced_at=at)
        step.put(step.store.of(ReplicationStates), synced, STATE)
    return True


def is_own_host_token(store: Store, row: Any) -> bool:
    """Whether a row is the token of one of this cluster's hosts, which the first replication makes local."""
    return isinstance(row, Token) and rules_of(store).records_every_host and bool(hosts.token_owner(store, row))


def _decode(store: Store, change: ObjectChange) -> Any:
    """Return the row of a change; None for a deletion."""
    if len(change.key) < 2 or change.key[0] not in TABLES:
        raise Refused(INVALID, f"unknown global object {change.key!r}: upgrade this datacenter")
    if not change.row:
        return None
    try:
        key, row = table_of(store, change.key[0]).unpack(change.row)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Refused(INVALID, f"the global object {change.key!r} is malformed: {error}") from None
    if object_key(change.key[0], key) != change.key or not is_global(row):
        raise Refused(INVALID, f"the replicated data does not match its key {change.key!r}")
    if isinstance(row, ConfigEntry):
        config_entries.require_valid_name(row.kind, row.name)
    return row


def _put(step: Step, state: ReplicationState, key: ObjectKey, row: Any) -> None:
    table = table_of(step.store, key[0])
    old = table.rows.get(row_key(key))
    for other in (old, _duplicate(step.store, row)):
        if other is not None and not is_global(other):
            _discard(step, object_key(key[0], table.key_of(other)), other, "created")
    if (duplicate := _duplicate(step.store, row)) is not None and duplicate is not old:
        # If the primary still has the duplicate, under another name, a later change brings it back.
        duplicate_key = object_key(key[0], table.key_of(duplicate))
        if duplicate_key not in step.store.of(DiscardedChanges).rows:
            _record_if_unreplicated(step, state, duplicate_key, None)
        _remove(step, duplicate, key[0])
    stamped = row if isinstance(row, EntryJwt) else step.stamp(row, old)
    if stamped is None or stamped == old:
        return
    if old is not None:
        _remove(step, old, key[0])
    table.put(row_key(key), stamped)
    _touch(step, stamped, exists=True)


def _duplicate(store: Store, row: Any) -> Any:
    """Return the stored row that has the same value in the table's unique index."""
    match row:
        case Token():
            return store.tokens.by_secret_hash.get(row.secret_hash)
        case Policy():
            return store.acl_policies.by_name.get(row.name)
        case Role():
            return store.acl_roles.by_name.get(row.name)
        case Intention():
            return store.intentions.by_id.get(row.id)
        case _:
            return None


def _remove(step: Step, row: Any, table_name: str) -> None:
    table = table_of(step.store, table_name)
    table.remove(table.key_of(row))
    _touch(step, row, exists=False)


def _touch(step: Step, row: Any, *, exists: bool) -> None:
    """Touch the same watch keys as the commands that write and delete such a row."""
    if isinstance(row, EntryJwt):
        step.touch("intentions")
        entry_jwt.mark_changed(step, global_objects.watch_key(row))
        return
    if not isinstance(row, Bootstrap):
        step.mark(exists, *global_objects.watch_key(row))
    if isinstance(row, Intention):
        step.touch("intentions")
        for watch in intention_watch_keys(intention_key(row)):
            entry_jwt.mark_changed(step, watch)
    elif isinstance(row, ConfigEntry):
        step.touch("config-kind", row.kind)
        step.touch("config-all")
    else:
        step.touch(*ACL)
    if isinstance(row, Token):
        step.touch("tokens")
        step.mark(exists, "token-secret", row.secret_hash)


def _record_if_unreplicated(step: Step, state: ReplicationState, key: ObjectKey, new: Any) -> None:
    """Record the local change that ``new`` overwrites, if the primary may never have seen that change."""
    after, until = state.unreplicated
    if after >= until:
        return
    old = table_of(step.store, key[0]).rows.get(row_key(key))
    row = old if is_global(old) else new
    if row is None or isinstance(row, Bootstrap) or global_objects.is_equivalent(old, new):
        return
    changed_at = getattr(old, "modify_index", 0) or step.store.changed_at(global_objects.watch_key(row))
    restored_at = step.store.changed_at(RESTORED) if row is old else 0  # restored rows keep their old indexes
    if after < max(changed_at, restored_at) <= until:
        _discard(step, key, row, "deleted" if row is new else "created" if new is None else "updated")


def _discard(step: Step, key: ObjectKey, row: Any, change: str) -> None:
    definition = "" if change == "deleted" else global_objects.definition_of(row)
    discarded = DiscardedChange(key, global_objects.name_of(row), change, definition, step.at)
    step.put(step.store.of(DiscardedChanges), discarded, DISCARDED)


def clear_discarded(step: Step, command: ClearDiscardedChanges) -> int:
    """Delete the record of discarded changes; return how many there were."""
    table = step.store.of(DiscardedChanges)
    return sum(step.remove(table, key, DISCARDED) for key in list(table.rows))


def state(store: Store) -> ReadResult:
    """The replication state, or None."""
    return store.result(replication_state(store), STATE)


def discarded(store: Store) -> ReadResult:
    """The changes that replication has discarded."""
    return store.result(in_order(store.of(DiscardedChanges).rows), DISCARDED)
