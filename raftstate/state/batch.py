"""Batches: atomic changes to intentions, configuration entries, keys, policies and roles."""

from collections.abc import Callable
from typing import Any

from raftstate.entries import INTENTIONS
from raftstate.model.rows.acl import Policy, Role
from raftstate.state import acl, config_entries, entry_fields, intentions, kv
from raftstate.state import commands as c
from raftstate.state.in_use import require_unused
from raftstate.state.refusal import CONFLICT, Refused
from raftstate.state.step import Step
from raftstate.state.store import Store


def batch(step: Step, command: c.Batch) -> bool:
    """Apply the changes in order. If any change is rejected, the whole batch is rejected."""
    keys = [
        (item.command.kind, item.command.name) for item in command.changes if isinstance(item.command, _ENTRY_WRITES)
    ]
    before = _stored_entries(step.store, keys)
    for change in command.changes:
        item = change.command
        try:
            if change.index is not None and change.index != _modify_index(step.store, item):
                raise Refused(CONFLICT, "it has changed since it was read, so nothing was written")
            if _HANDLERS[type(item)](step, item) is False and not isinstance(item, _DELETIONS):
                raise Refused(CONFLICT, "its check-and-set index does not match, so nothing was written")
        except Refused as refused:
            raise Refused(refused.refusal.code, f"{name_of(item)}: {refused.refusal.message}") from None
    entry_fields.after_batch(step, _stated_entries(command))
    if keys:
        after = _stored_entries(step.store, keys)
        require_unused(step.store, [key for key in before if before[key] is not None and after[key] is None])
        config_entries.require_valid_chains(step, after, before)
    return True


def _stored_entries(store: Store, keys: list[tuple[str, str]]) -> dict[tuple[str, str], dict[str, Any] | None]:
    rows = store.config_entries.rows
    return {key: rows[key].entry if key in rows else None for key in keys}


def _stated_entries(command: c.Batch) -> set[str]:
    """Return the services for which a batch writes the ``service-intentions`` entry, or its JWT."""
    items = [change.command for change in command.changes]
    whole = {item.name for item in items if isinstance(item, c.SetConfigEntry) and item.kind == INTENTIONS}
    return whole | {item.service for item in items if isinstance(item, c.SetEntryJwt)}


def name_of(command: Any) -> str:
    """Return the user-facing name of the object that a change applies to."""
    match command:
        case c.UpsertIntention():
            return f"intention {intentions.describe(command.intention)}"
        case c.DeleteIntention():
            return f"intention {command.id or f'{command.source} => {command.destination}'}"
        case c.SetConfigEntry() | c.DeleteConfigEntry():
            return f"{command.kind} {command.name}"
        case c.SetEntryJwt():
            return f"the JWT of service-intentions {command.service}"
        case c.KVSet() | c.KVDelete():
            return f"key {command.key}"
        case c.UpsertPolicy():
            return f"policy {command.policy.name}"
        case c.UpsertRole():
            return f"role {command.role.name}"
        case _:
            return f"{'policy' if isinstance(command, c.DeletePolicy) else 'role'} {command.id}"


def _modify_index(store: Store, command: Any) -> int:
    """Return the ModifyIndex of the row that a change applies to, or 0 if it does not exist."""
    row: Any = None
    match command:
        case c.UpsertIntention():
            row = intentions.stored_for_pair(store, command)
        case c.DeleteIntention():
            row = store.intentions.by_id.get(command.id)
        case c.SetConfigEntry() | c.DeleteConfigEntry():
            entry = config_entries.get(store, command.kind, command.name).value
            return 0 if entry is None or entry["Name"] != command.name else int(entry["ModifyIndex"])
        case c.KVSet() | c.KVDelete():
            row = store.kv.rows.get(command.key)
        case c.UpsertPolicy(policy=Policy(id=id)) | c.DeletePolicy(id=id):
            row = store.acl_policies.rows.get(id)
        case c.UpsertRole(role=Role(id=id)) | c.DeleteRole(id=id):
            row = store.acl_roles.rows.get(id)
    return 0 if row is None else int(row.modify_index)


_ENTRY_WRITES = (c.SetConfigEntry, c.DeleteConfigEntry)
_DELETIONS = (c.DeleteIntention, c.DeleteConfigEntry, c.KVDelete, c.DeletePolicy, c.DeleteRole)
"""Commands that may return False just because there was nothing to delete."""
_HANDLERS: dict[type, Callable[[Step, Any], Any]] = {
    c.UpsertIntention: lambda step, command: intentions.upsert(step, command, within_batch=True),
    c.DeleteIntention: lambda step, command: intentions.delete(step, command, within_batch=True),
    c.SetEntryJwt: lambda step, command: entry_fields.put(step, command, within_batch=True),
    c.SetConfigEntry: lambda step, command: config_entries.put(step, command, within_batch=True),
    c.DeleteConfigEntry: lambda step, command: config_entries.delete(step, command, within_batch=True),
    c.KVSet: kv.kv_set,
    c.KVDelete: kv.kv_delete,
    c.UpsertPolicy: acl.upsert_policy,
    c.DeletePolicy: acl.delete_policy,
    c.UpsertRole: acl.upsert_role,
    c.DeleteRole: acl.delete_role,
}
