"""Turns the rows that a command has changed into records. Pure: all servers get the same records."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.history_rpcs import RowChange, WriteRecord, row_change
from node.observability.audit_log.objects import intention_id
from node.observability.audit_log.redaction import HIDDEN, public_text
from node.observability.audit_log.token_secrets import has_secret_accessor
from node.observability.history import cluster_events, timeline
from node.observability.history.rows import entry_row
from raftstate.entries import KINDS
from raftstate.entries.key_material import SECRET_FIELDS, exposes_key, field_of
from raftstate.model.rows.kv import RESERVED_PREFIX, KVEntry
from raftstate.model.rows.prepared_query import PreparedQuery
from raftstate.model.values import operations
from raftstate.state import commands as c
from raftstate.state.entry_fields import former_entries, meta_of
from raftstate.state.entry_jwt import EntryJwts
from raftstate.state.envelope import Envelope
from raftstate.state.levels import rules_of
from raftstate.state.ordered_rows import Block
from raftstate.state.setting_tables import ConfigEntry
from raftstate.state.store import Store

PART_KEYS_MAX = 1000
PART_BYTES_MAX = 1024 * 1024
VAULT_PREFIX = "vault/"
"""Vault's default storage path. Reverting one of its own writes would corrupt it."""
UNNAMED = "without a name"
"""The detail of a prepared query that no ACL rule names."""
DESCRIPTION_CHARS_MAX = 80
_PEM_KEY = b"PRIVATE KEY-----"
_ORDER = attrgetter("kind", "name", "instance")
_SERVICE_FIELDS = frozenset({"Services", "Parents"})


class Captured(msgspec.Struct, gc=False):
    """An applied command. Rows are immutable, so a thread can make its records later."""

    index: int
    envelope: Envelope[Any]
    keeps_values: bool
    keys: dict[str, tuple[KVEntry | None, KVEntry | None]]
    """The rows before and after."""
    others: Sequence[RowChange]
    trees: Sequence[Block[str, KVEntry]]
    """The keys that were cut out as a whole."""


def capture(store: Store, envelope: Envelope[Any], keeps_values: bool) -> Captured:
    """Return what the last command has changed. It does not visit the keys of a deleted tree."""
    kv = store.kv
    keys = {}
    old_rows = {}
    trees: tuple[Block[str, KVEntry], ...] = ()
    for table, key, old in store.undo_log[::-1]:  # so that the oldest version of a row remains
        if table is kv:
            keys[key] = old, kv.order.get(key)
        elif table.name in _DESCRIBERS:
            old_rows[table, key] = old
        elif table is kv.removed:
            trees += tuple(table.rows[key])
    others = _describe(store, old_rows) if old_rows else ()
    return Captured(store.index, envelope, keeps_values, keys, others, trees)


def _describe(store: Store, old_rows: dict[tuple[Any, Any], Any]) -> list[RowChange]:
    changes = []
    for (table, key), old in old_rows.items():
        new = table.rows.get(key)
        if old is not new and (change := _DESCRIBERS[table.name](store, old, new)) is not None:
            changes.append(change)
    if any(table is store.intentions or isinstance(table, EntryJwts) for table, _ in old_rows):
        changes += _entry_fields(store)
    timeline.keep_registrations(store, old_rows, changes)
    return changes


def records_of(write: Captured) -> Iterator[WriteRecord]:
    """Yield a write's record, in parts of bounded size. An operation's write has one even without changes."""
    envelope = write.envelope
    record = WriteRecord(write.index, envelope.at, envelope.actor, [])
    if envelope.request_id.startswith(operations.PREFIX):
        record.operation, record.number = operations.parse_operation(envelope.request_id)
    is_copy = isinstance(envelope.command, c.MigrationCommand)
    is_import = is_copy or envelope.request_id.startswith(operations.IMPORT_PREFIX)
    record.is_import = is_import
    if write.others:
        record.canary = _canary_of(envelope.command)
        record.changes = sorted(write.others, key=_ORDER)
        for change in record.changes:
            if change.before or change.after:
                _withhold(change, write.keeps_values)
                if is_import:
                    _mark_imported(change, is_copy)
    is_deliberate = bool(record.operation) or type(envelope.command) is c.KVDeleteTree
    size = 0
    for key, (old, new) in _with_trees(write) if write.trees else sorted(write.keys.items()):
        if old is new:
            continue
        if key.startswith(RESERVED_PREFIX):
            record.changes += timeline.action_changes(new)
            record.changes += cluster_events.reserved_key_changes(new)
            continue
        if size > PART_BYTES_MAX or len(record.changes) >= PART_KEYS_MAX:
            yield replace(record, has_next_part=True)
            record = replace(record, changes=[], part=record.part + 1)
            size = 0
        change = row_change(h.KEY, key, old, new)
        values = ((old and old.value) or b"") + ((new and new.value) or b"")
        if not write.keeps_values or values.find(_PEM_KEY) >= 0:  # several times faster than ``in``
            _withhold(change, write.keeps_values)
        if (old and old.session) or (new and new.session):
            _omit_locked(change, old, new)
        if not is_deliberate and key.startswith(VAULT_PREFIX):
            _omit(change, h.VAULT)
        if is_import:
            _mark_imported(change, is_copy)
        record.changes.append(change)
        size += len(key) + len(values)
    if record.changes or record.operation:
        yield record


def _with_trees(write: Captured) -> Iterable[tuple[str, tuple[KVEntry | None, KVEntry | None]]]:
    """Yield each key once. A transaction may set a key before or after it deletes the tree."""
    keys = write.keys
    for row in (row for block in write.trees for row in block.rows):
        if row.key not in keys:
            yield row.key, (row, None)
        elif row.modify_index < write.index:
            keys[row.key] = row, keys[row.key][1]
    yield from sorted(keys.items())


def _canary_of(command: Any) -> str:
    if type(command) is c.SetCanary:
        return command.canary.service
    return command.service if type(command) is c.DeleteCanary else ""


def _withhold(change: RowChange, keeps_values: bool) -> None:
    """Remove the values that must not be stored."""
    for side in ("before", "after"):
        row = getattr(change, side)
        if row is not None and (not keeps_values or has_private_key(row)):
            setattr(change, side, None)
            change.withheld = h.PRIVATE_KEY if keeps_values else h.NOT_KEPT


def _omit(change: RowChange, cause: str) -> None:
    change.before = None
    change.after = None
    change.withheld = h.NOT_KEPT
    change.cause = cause


def _omit_locked(change: RowChange, old: KVEntry | None, new: KVEntry | None) -> None:
    """Remove the sides on which a session holds the key."""
    if old and old.session:
        change.before = None
    if new and new.session:
        change.after = None
        change.detail = "locked"
    elif new:
        change.detail = "unlocked"
    if not change.withheld:
        change.withheld = h.NOT_KEPT
        change.cause = h.LOCKED


def _mark_imported(change: RowChange, is_copy: bool) -> None:
    """Any client can claim to import, so only the servers' own copies lose their values."""
    if is_copy:
        _omit(change, h.IMPORTED)
    elif change.action not in h.DELETIONS:
        change.withheld = h.NOT_KEPT
        change.cause = h.IMPORTED


def has_private_key(row: Any) -> bool:
    """Whether a row holds a private key, even a sealed one."""
    if isinstance(row, ConfigEntry):
        is_sealed = any(field_of(row.entry, path) for path in SECRET_FIELDS.get(row.kind, ()))
        return is_sealed or exposes_key(row.kind, row.entry)
    return isinstance(row, KVEntry) and _PEM_KEY in (row.value or b"")


def _intention(store: Store, old: Any, new: Any) -> RowChange:
    row = new or old
    destination = row.destination_service or row.destination_name
    sources = () if row.source_peer else (row.source_service or row.source_name,)
    return row_change(h.INTENTION, intention_id(row).partition("/")[2], old, new, (destination, *sources))


def _entry_fields(store: Store) -> Iterator[RowChange]:
    """Yield the changes of ``service-intentions`` entries' own fields, whether or not their rows show them."""
    has_meta = rules_of(store).entry_owns_jwt_and_meta
    for service, former in former_entries(store).items():
        row = store.of(EntryJwts).rows.get(service)
        before = entry_row(service, former.row.jwt if former.row else None, former.meta if has_meta else {})
        after = entry_row(service, row.jwt if row else None, meta_of(store, service) if has_meta else {})
        if before != after:
            yield row_change(h.ENTRY_JWT, service, before, after, (service,))


def _entry(store: Store, old: Any, new: Any) -> RowChange:
    row = new or old
    names = {name for side in (old, new) if side for name in _named_services(side.entry)}
    own = "*" if KINDS[row.kind].only_name else row.name
    return row_change(row.kind, row.name, old, new, (own, *sorted(names - {own, "*"})))


def _named_services(entry: dict[str, Any]) -> Iterator[str]:
    """Yield the services and gateways that a route or a gateway lists."""
    for part in (entry, *(entry.get("Rules") or ()), *(entry.get("Listeners") or ())):
        for field in _SERVICE_FIELDS:
            yield from (item["Name"] for item in part.get(field) or () if item.get("Name"))


def _query(store: Store, old: PreparedQuery | None, new: PreparedQuery | None) -> RowChange | None:
    row = new or old
    if row is None or _is_resealed(old, new):
        return None
    change = row_change(h.QUERY, row.name or row.id[:8], old, new, (row.service.service,))
    change.detail = "" if row.name else UNNAMED
    if any(side and (side.session or side.token_hash) for side in (old, new)):
        _omit(change, h.BOUND)
    return change


def _token(store: Store, old: Any, new: Any) -> RowChange | None:
    row = new or old
    name = HIDDEN if has_secret_accessor(store, row) else row.accessor_id
    return _without_values(h.TOKEN, name, old, new, public_text(row.description, lambda _: "…"))


def _named_by(kind: str, field: str) -> _Describer:
    return lambda store, old, new: _without_values(kind, getattr(new or old, field), old, new)


def _without_values(kind: str, name: str, old: Any, new: Any, detail: str = "") -> RowChange | None:
    if _is_resealed(old, new):
        return None
    return RowChange(kind, name, row_change(kind, name, old, new).action, detail=detail[:DESCRIPTION_CHARS_MAX])


def _is_resealed(old: Any, new: Any) -> bool:
    """A rotation of the cluster key rewrites rows without changing them."""
    return old is not None and new is not None and old.modify_index == new.modify_index


_Describer = Callable[[Store, Any, Any], RowChange | None]
_DESCRIBERS: dict[str, _Describer] = {
    "intentions": _intention,
    "entry-jwts": lambda store, old, new: None,  # see `_entry_fields`
    "config-entries": _entry,
    "acl-policies": lambda store, old, new: row_change(h.POLICY, (new or old).name, old, new),
    "acl-roles": lambda store, old, new: row_change(h.ROLE, (new or old).name, old, new),
    "prepared-queries": _query,
    "nodes": timeline.node_change,
    "services": timeline.instance_change,
    "checks": timeline.check_change,
    "canaries": timeline.canary_change,
    "revocations": cluster_events.revocation_change,
    "ca-roots": cluster_events.root_change,
    "tokens": _token,
    "acl-auth-methods": _named_by(h.AUTH_METHOD, "name"),
    "acl-binding-rules": _named_by(h.BINDING_RULE, "id"),
    "join-tokens": _named_by(h.JOIN_TOKEN, "name"),
    "peerings": _named_by(h.PEERING, "name"),
    "cluster-settings": _named_by(h.SETTING, "name"),
}
"""By table. Other tables, such as that of sessions, are only in the audit log."""
