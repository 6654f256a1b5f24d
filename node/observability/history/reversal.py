"""Compares recorded changes with the current state, and decides which can be reverted. Pure.

It compares content and not indexes. An undo can therefore be repeated, and writes can be undone in reverse order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.history_rpcs import Obstacle, Reversal, RowChange, UndoCursor, UndoPage, WriteRecord
from node.observability.history.capture import has_private_key
from raftstate.entries.key_material import sanitized, without_secrets
from raftstate.model.rows.acl import Policy, Role
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.kv import KVEntry
from raftstate.model.values.equality import is_identical
from raftstate.state.acl import policy_of
from raftstate.state.canaries import Canaries
from raftstate.state.entry_jwt import EntryJwt, stored_jwt
from raftstate.state.global_objects import LOCAL_KINDS
from raftstate.state.intention_tables import intention_key
from raftstate.state.replication_tables import replication_state
from raftstate.state.setting_tables import ConfigEntry
from raftstate.state.store import Store

_ROW_TYPES = {h.KEY: KVEntry, h.INTENTION: Intention, h.ENTRY_JWT: EntryJwt, h.POLICY: Policy, h.ROLE: Role}
_CANARY_KINDS = ("service-resolver", "service-splitter")
_STAMPS = frozenset({"CreateIndex", "ModifyIndex", "CreatedAt", "UpdatedAt", "Position"})


def row_of(kind: str, recorded: Any) -> Any:
    """Return a row from its decoded form; None for None."""
    return recorded and msgspec.convert(recorded, _ROW_TYPES.get(kind, ConfigEntry))


def plan_reversal(store: Store, records: Sequence[WriteRecord], next_page: UndoCursor | None) -> UndoPage:
    """Return what reverts the records' changes."""
    page = UndoPage(next=next_page)
    for record in records:
        for change in record.changes:
            if reason := _plan(store, record, change, page):
                page.obstacles.append(Obstacle(change.object, reason))
    restored_policies = {item.target.id for item in page.reversals if isinstance(item.target, Policy)}
    for item in page.reversals:
        if isinstance(item.target, Role):  # it may list deleted policies, which a write must not
            ids = tuple(id for id in item.target.policies if id in restored_policies or policy_of(store, id))
            item.target = replace(item.target, policies=ids)
        elif item.kind == h.ENTRY_JWT:
            page.entry_jwts[item.name] = item.target and item.target.jwt
        elif isinstance(item.target, Intention) and (jwt := stored_jwt(store, item.target.destination_name)):
            page.entry_jwts.setdefault(item.target.destination_name, jwt)
    return page


def _plan(store: Store, record: WriteRecord, change: RowChange, page: UndoPage) -> str:
    """Add a change's reversal to the page if one is needed, or return why there is none."""
    if not change.is_restorable:
        return h.WITHHELD[change.withheld]
    before = row_of(change.kind, change.before)
    after = row_of(change.kind, change.after)
    current = _current(store, change, before or after)
    if _is_same(current, before):
        return ""
    if owner := _owner(store, record, change, current):
        return owner
    index = getattr(current, "modify_index", 0)
    if index != record.index and (change.withheld or not _is_same(current, after)):
        if current is None:
            return "it has been deleted since"
        if 0 < index < record.index:
            return "a restored snapshot has changed it since"
        return f"write {index} has changed it since" if index else "it has changed since"
    if isinstance(before, Intention) and _has_moved(store, record, before):
        return "it has another source or destination now"
    page.reversals.append(Reversal(change.kind, change.name, _without_private_key(current), before))
    return ""


def _current(store: Store, change: RowChange, recorded: Any) -> Any:
    match change.kind:
        case h.KEY:
            return store.kv.rows.get(change.name)
        case h.INTENTION:
            return store.intentions.rows.get(intention_key(recorded))
        case h.ENTRY_JWT:
            jwt = stored_jwt(store, change.name)
            return jwt and EntryJwt(change.name, jwt)
        case h.POLICY:
            return store.acl_policies.rows.get(recorded.id)
        case h.ROLE:
            return store.acl_roles.rows.get(recorded.id)
    return store.config_entries.rows.get((change.kind, change.name))


def _is_same(first: Any, second: Any) -> bool:
    if first is None or second is None:
        return first is second
    if isinstance(first, KVEntry):
        return (first.value, first.flags) == (second.value, second.flags)
    return is_identical(_content(first), _content(second))


def _content(row: Any) -> dict[str, Any]:
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(row))
    return {name: value for name, value in fields.items() if name not in _STAMPS}


def _has_moved(store: Store, record: WriteRecord, intention: Intention) -> bool:
    """Whether another write has given an intention's ID to another pair, which restoring it would remove."""
    holder = store.intentions.by_id.get(intention.id)
    if holder is None or intention_key(holder) == intention_key(intention):
        return False
    written = (row_of(change.kind, change.after) for change in record.changes if change.kind == h.INTENTION)
    return not any(_is_same(holder, row) for row in written)


def _owner(store: Store, record: WriteRecord, change: RowChange, current: Any) -> str:
    """Say who else controls an object; empty if nobody does."""
    if change.kind == h.KEY:
        return "a session holds its lock" if current and current.session else ""
    replication = replication_state(store)
    if replication and replication.is_secondary and change.kind not in LOCAL_KINDS:
        primary = replication.primary.datacenter
        return f"it belongs to the primary datacenter {primary}; see: lictor history -datacenter {primary}"
    canary = store.of(Canaries).rows.get(change.name) if change.kind in _CANARY_KINDS else None
    if canary and canary.is_active:
        return f"it belongs to the canary rollout of {change.name}; use lictor canary abort first"
    return f"a canary rollout of {record.canary} made this write; use lictor canary" if record.canary else ""


def _without_private_key(row: Any) -> Any:
    if isinstance(row, ConfigEntry) and has_private_key(row):
        return replace(row, entry=without_secrets(row.kind, sanitized(row.kind, row.entry)))
    return row
