"""Makes the record of an applied command. Pure: every server gets the same bytes, which `verify` relies on."""

import logging
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from itertools import chain, islice
from operator import attrgetter
from typing import Any, cast

import msgspec

from node.backend.acl.agent_calls import COORDINATES
from node.backend.protocol.audit_log_rpcs import FAILED, OK, RESTORE, UNCHANGED, WRITE, Actor, Change, Record
from node.backend.protocol.callers import API, UNKNOWN
from node.observability.audit_log.objects import intention_id, other_targets, targets
from node.observability.audit_log.redaction import HIDDEN, Redactor
from node.observability.audit_log.token_secrets import has_secret_accessor, without_secrets
from raftstate.model.rows.intention import Intention, as_written, display_action
from raftstate.model.rows.kv import AUDIT_LOG_KEY, KVEntry
from raftstate.model.values.equality import is_identical
from raftstate.state import commands as c
from raftstate.state.envelope import Envelope
from raftstate.state.kv_tables import Entries
from raftstate.state.levels import level_of
from raftstate.state.machine import Backup
from raftstate.state.refusal import INTERNAL, Refusal
from raftstate.state.sealed import SEALED_FIELDS, SealedEntryField
from raftstate.state.store import Store
from raftstate.state.table import Table

log = logging.getLogger("lictor.audit_log")

CHANGES_MAX = 1000
Row = tuple[Table[Any, Any], Any, Any, Any]
"""A table, a key, and its row before and after."""


class Applied(msgspec.Struct, frozen=True):
    """What the record of a command needs. Rows are immutable, so a thread can render them later."""

    index: int
    envelope: Envelope[Any]
    value: Any
    refusal: Refusal | None
    rows: list[Row]
    omitted: int
    """The number of deleted keys that are not among the rows."""
    key_entry: KVEntry | None
    """Holds the key with which secrets are hashed."""
    level: int
    """The cluster's feature level."""
    secrets: Sequence[str]
    """The accessor IDs that are secrets."""


def capture(store: Store, envelope: Envelope[Any], value: Any, refusal: Refusal | None) -> Applied:
    """Describe the command that was just applied."""
    rows: list[Row] = []
    omitted = 0
    for table, key, old in store.undo_log:
        if table is not store.kv.removed:
            rows.append((table, key, old, table.rows.get(key)))
            continue
        blocks = table.rows[key]
        entries = list(islice(chain.from_iterable(block.rows for block in blocks), 0 if omitted else CHANGES_MAX))
        rows += [(store.kv, entry.key, entry, store.kv.rows.get(entry.key)) for entry in entries]
        omitted += sum(len(block.rows) for block in blocks) - len(entries)
    tokens = [new or old for table, _, old, new in rows if table is store.tokens]
    if type(envelope.command) is c.UpsertToken:
        tokens.append(envelope.command.token)
    secrets = [token.accessor_id for token in tokens if token and has_secret_accessor(store, token)]
    key_entry = store.kv.rows.get(AUDIT_LOG_KEY)
    return Applied(store.index, envelope, value, refusal, rows, omitted, key_entry, level_of(store), secrets)


class _Kind(msgspec.Struct, frozen=True):
    """How a table's rows are recorded."""

    id: Callable[[Any], str] | None = None
    """Returns a row's ``KIND/NAME``. The default is the table's name and the row's key."""
    noise: frozenset[str] = frozenset()
    """The fields whose changes are not recorded."""
    hidden: frozenset[str] = frozenset()
    """The fields that are secret here, whatever `node.observability.audit_log.redaction` says of their names."""


_KINDS: dict[str, _Kind] = {
    "nodes": _Kind(lambda row: f"node/{row.node}", frozenset({"Node"})),
    "services": _Kind(lambda row: f"service/{row.service}", frozenset({"Node", "ID"})),
    "checks": _Kind(
        lambda row: f"check/{row.node}/{row.check_id}",
        frozenset({"Node", "CheckID", "Status", "Output", "ServiceTags"}),
    ),
    "intentions": _Kind(intention_id, frozenset({"SourceNS", "DestinationNS", "SourceType", "Precedence"})),
    "entry-jwts": _Kind(lambda row: f"service-intentions/{row.service}"),
    "config-entries": _Kind(lambda row: f"{row.kind}/{row.name}"),
    "canaries": _Kind(
        lambda row: f"canary/{row.service}",
        frozenset({"Progress", "EntriesIndex", "PausedBy", "StableFilter", "Rejected", "SavedResolver"}),
    ),
    "sessions": _Kind(lambda row: f"session/{row.id}"),
    "tokens": _Kind(lambda row: f"token/{row.accessor_id}"),
    "acl-policies": _Kind(lambda row: f"policy/{row.name}"),
    "acl-roles": _Kind(lambda row: f"role/{row.name}"),
    "acl-auth-methods": _Kind(lambda row: f"auth-method/{row.name}"),
    "acl-binding-rules": _Kind(lambda row: f"binding-rule/{row.id}"),
    # Anyone who knows a query's ID may run it with its token.
    "prepared-queries": _Kind(lambda row: f"prepared-query/{row.name or row.id[:8]}", hidden=frozenset({"ID"})),
    "kubernetes-services": _Kind(lambda row: f"service/{row.mesh_name}", frozenset({"HasPlainPods"})),
    "kubernetes-pods": _Kind(lambda row: f"pod/{row.namespace}/{row.id}"),
    "replication": _Kind(noise=frozenset({"SourceIndex", "SyncedAt", "Unreplicated"})),
}
_BOOKKEEPING = frozenset(
    {
        "requests",
        "changes",
        "floors",
        "kv-tombstones",
        "kv-tree-tombstones",
        "lock-delays",
        "delayed-keys",
        "lock-index-floors",
        "virtual-addresses",
        "port-tables",
    }
)
"""The tables that derive from other changes."""
_STAMPS = frozenset({"CreateIndex", "ModifyIndex", "CreatedAt", "UpdatedAt", "CreateTime"})
_ROUTINE = frozenset(
    {c.SessionRenew, c.ForgetRequests, c.CatalogRegister, c.RegisterNode, c.RegisterService, c.RegisterCheck}
)
"""The commands that are repeated all the time, and are recorded only if they change something or fail."""


@cache
def _kind(table: Any) -> _Kind:
    kind = _KINDS.get(table.name, _Kind())
    sealed = {item.field for item in SEALED_FIELDS if item.table is table and not isinstance(item, SealedEntryField)}
    names = zip(*(getattr(table.row_type, f"__struct_{part}fields__", ()) for part in ("", "encode_")), strict=True)
    return _Kind(kind.id, kind.noise | _STAMPS, kind.hidden | {shown for field, shown in names if field in sealed})


@lru_cache(maxsize=1024)
def _actor(text: str) -> Actor:
    return msgspec.json.decode(text, type=Actor) if text else Actor(UNKNOWN)


class WriteRecords:
    """Makes records, for one thread."""

    def __init__(self) -> None:
        self._redactor = Redactor(b"")
        self._key_entry: KVEntry | None = None
        self._level: int | None = None

    def record(self, applied: Applied | Record, last_index: int) -> Record | None:
        """Return a command's record; None if it is noise, or is only being replayed after ``last_index``."""
        if isinstance(applied, Record):  # the record of a restore
            return applied if applied.index > last_index else None
        index = applied.index
        if index <= last_index:
            return None
        key_entry = applied.key_entry
        if key_entry is not self._key_entry or applied.level != self._level:
            self._redactor = Redactor((key_entry and key_entry.value) or b"", applied.level)
            self._key_entry = key_entry
            self._level = applied.level
        envelope = applied.envelope
        rows = applied.rows
        command = envelope.command
        record = Record(index, envelope.at, WRITE, None, command.__struct_config__.tag, OK)
        try:
            record.actor = _actor(envelope.actor)
            if len(rows) == 1 and type(rows[0][0]) is Entries:  # the most frequent write
                change = self._key_change(*rows[0])
                record.changes = [change] if change is not None else []
            elif rows:
                self._add_changes(record, command, rows)
                record.omitted += applied.omitted
            if not record.changes and _without_changes(record, applied) is None:
                return None
            if not self._redactor.is_detailed:
                return record
            if not record.changes and not record.objects:
                record.objects = other_targets(command)
            return without_secrets(record, applied.secrets)
        except Exception:  # a row that cannot be rendered must not hide its write, or those after it
            log.exception("audit log: the changes at index %d cannot be shown; please report this bug", index)
            record.changes = []
            record.reason = INTERNAL
            return record

    def _add_changes(self, record: Record, command: Any, rows: list[Row]) -> None:
        seen = set()
        changes = []
        for row in rows:
            table, key, old, new = row
            if table.name in _BOOKKEEPING and (table.name, type(command)) not in _ASSIGNMENTS:
                continue
            if (table, key) not in seen and old is not new:
                change = self._key_change(*row) if type(table) is Entries else self._change(*row)
                if change is not None:
                    changes.append(change)
            seen.add((table, key))
        changes.sort(key=_ORDER)  # servers may visit rows in different orders
        record.changes = changes[:CHANGES_MAX]
        record.omitted = max(0, len(changes) - CHANGES_MAX)

    def _key_change(self, _: object, key: str, old: KVEntry | None, new: KVEntry | None) -> Change | None:
        if key.startswith(COORDINATES):
            return None
        id = "key/" + key
        self._redactor.object = id
        return Change(id, None if old is None else self._entry(old), None if new is None else self._entry(new))

    def _entry(self, row: KVEntry) -> dict[str, Any]:
        fields: dict[str, Any] = {"Value": self._redactor.hide(row.value)}
        if row.flags:
            fields["Flags"] = row.flags
        if row.session:
            fields["Session"] = row.session
        return fields

    def _change(self, table: Table[Any, Any], key: Any, old: Any, new: Any) -> Change | None:
        kind = _kind(cast(type, type(table)))
        row = old if new is None else new
        before = self._fields(table, old, kind)
        after = self._fields(table, new, kind)
        if before is not None and after is not None:
            same = [name for name, value in before.items() if name in after and _is_same(value, after[name])]
            for name in same:
                del before[name], after[name]
            if not before and not after:
                return None
        if table.name == "entry-jwts" and self._redactor.is_detailed:  # a part of an entry, which itself remains
            before = before or {}
            after = after or {}
        parts = key if isinstance(key, tuple) else (key,)
        id = kind.id(row) if kind.id else "/".join(filter(None, (table.name, *map(str, parts))))
        self._redactor.object = id
        instance = f"{row.node}/{row.id}" if table.name == "services" else ""
        return Change(id, self._rendered(before, kind), self._rendered(after, kind), instance)

    def _fields(self, table: Table[Any, Any], row: Any, kind: _Kind) -> dict[str, Any] | None:
        if row is None:
            return None
        if not isinstance(row, msgspec.Struct):
            return {"Value": row}
        if isinstance(row, Intention) and self._redactor.is_detailed:
            row = as_shown(row)
        pairs = sorted(row.entry.items()) if table.name == "config-entries" else self._redactor.set_fields(row)
        noise = kind.noise
        return {name: value for name, value in pairs if name not in noise}

    def _rendered(self, fields: dict[str, Any] | None, kind: _Kind) -> dict[str, Any] | None:
        if fields is None:
            return None
        rendered = self._redactor.fields(fields.items())
        return rendered | dict.fromkeys(kind.hidden.intersection(fields), HIDDEN) if kind.hidden else rendered


_ASSIGNMENTS = {("virtual-addresses", c.SetManualAddresses), ("virtual-addresses", c.SetClusterIpRoutes)}
_ORDER = attrgetter("object", "instance")


def _is_same(first: Any, second: Any) -> bool:
    return first is second or (first == second and is_identical(first, second))


def as_shown(stored: Intention) -> Intention:
    """Return an intention with the actions that its author wrote. They are stored so that older releases deny."""
    replace = msgspec.structs.replace
    row = as_written(stored)
    permissions = tuple(replace(item, action=display_action(item.action)) for item in row.permissions)
    return replace(row, action=display_action(row.action), permissions=permissions)


def _without_changes(record: Record, applied: Applied) -> Record | None:
    """Complete the record of a command that has no changes to show. A refusal's message may quote the input."""
    command = applied.envelope.command
    record.objects = targets(command)
    is_request = record.actor is not None and record.actor.origin in (API, UNKNOWN)
    if applied.refusal is not None:
        record.outcome = FAILED
        record.reason = applied.refusal.code
    elif applied.rows or not is_request or _is_routine(command):
        return None
    elif type(command) is c.Txn and applied.value["Errors"]:
        record.outcome = FAILED
        record.reason = "rolled-back"
    else:
        record.outcome = UNCHANGED
    return record


def _is_routine(command: Any) -> bool:
    if type(command) is c.Txn:
        return all(op.verb.startswith(("get", "check-")) or isinstance(op, c.TxnCheck) for op in command.ops)
    if type(command) is c.KVSet:
        return command.key.startswith(COORDINATES)
    return type(command) in _ROUTINE


def restore_record(index: int, backup: Backup) -> Record:
    """Return the record of a restore."""
    # A leader of release 0.4.0 writes no note.
    time, actor = msgspec.json.decode(backup.note) if backup.note else (_time(backup.replaced_clock_us), "")
    details = {"SnapshotIndex": backup.index, "SnapshotTime": _time(backup.clock_us)}
    return Record(index, time, RESTORE, _actor(actor), outcome=OK, details=details)


def _time(clock_us: int) -> str:
    return (datetime.fromtimestamp(0, UTC) + timedelta(microseconds=clock_us)).isoformat()
