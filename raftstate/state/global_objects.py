"""Global objects: the rows that secondary datacenters replicate from the primary.

These are policies, roles, tokens that are not local, configuration entries and intentions. The record of the ACL
bootstrap is global too, so that a promoted datacenter cannot be bootstrapped again.
"""

from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec.structs import replace

from raftstate.entries.key_material import sanitized, without_secrets
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.entries.kinds.exported_services import EXPORTED_SERVICES
from raftstate.model.rows.acl import Bootstrap, Policy, Role, Token
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.replication import ObjectKey
from raftstate.model.values.equality import is_identical
from raftstate.state import intentions
from raftstate.state.acl_tables import Bootstraps, Policies, Roles, Tokens
from raftstate.state.changes import WatchKey
from raftstate.state.entry_jwt import EntryJwt, EntryJwts
from raftstate.state.intention_tables import Intentions
from raftstate.state.setting_tables import ConfigEntries, ConfigEntry
from raftstate.state.store import Store
from raftstate.state.table import Table

LOCAL_KINDS = frozenset({ACME_CERTIFICATE.name, EXPORTED_SERVICES.name})
"""The kinds of configuration entries that are local to each datacenter, and so are not replicated."""

TABLES: dict[str, type[Table[Any, Any]]] = {
    table.name: table for table in (Bootstraps, Policies, Roles, Tokens, ConfigEntries, EntryJwts, Intentions)
}
"""The tables that hold global objects, by name."""
WATCH_KEYS: tuple[WatchKey, ...] = (("acl",), ("config-all",), ("intentions",))
"""Every visible change to a global object triggers one of these watch keys."""


def table_of(store: Store, name: str) -> Table[Any, Any]:
    """Return one of `TABLES`."""
    tables: tuple[Table[Any, Any], ...] = (
        store.tokens, store.intentions, store.config_entries, store.acl_policies, store.acl_roles,
        store.acl_bootstrap, store.of(EntryJwts),
    )  # fmt: skip
    return next(table for table in tables if table.name == name)


def object_key(table: str, key: str | tuple[str, ...]) -> ObjectKey:
    """Return the object key for a key of a table."""
    return (table, key) if isinstance(key, str) else (table, *key)


def row_key(key: ObjectKey) -> Any:
    """Return an object's key in its table."""
    return key[1] if len(key) == 2 else key[1:]


def is_global(row: Any) -> bool:
    """Whether a row of one of `TABLES` is a global object. False for None."""
    if isinstance(row, Token):
        return not row.local
    if isinstance(row, ConfigEntry):
        return row.kind not in LOCAL_KINDS
    return row is not None


def global_keys(store: Store) -> Iterator[ObjectKey]:
    """Yield the keys of all global objects."""
    for name in TABLES:
        yield from (object_key(name, key) for key, row in table_of(store, name).rows.items() if is_global(row))


def global_row(store: Store, key: ObjectKey) -> Any:
    """Return a global object without its indexes, which differ between datacenters; None if it does not exist."""
    row = table_of(store, key[0]).rows.get(row_key(key))
    return without_indexes(row) if is_global(row) else None


def without_indexes(row: Any) -> Any:
    """Return a row with both indexes set to 0."""
    return row if isinstance(row, EntryJwt) else replace(row, create_index=0, modify_index=0)


def is_equivalent(row: Any, other: Any) -> bool:
    """Whether two versions of an object differ only in bookkeeping, as separately imported copies do."""
    return is_identical(_without_bookkeeping(row), _without_bookkeeping(other))


def _without_bookkeeping(row: Any) -> Any:
    """Clear the fields that a cluster assigns when it stores an object. None of them affects access."""
    if isinstance(row, Token):
        row = replace(row, create_time="")
    elif isinstance(row, Intention):
        row = replace(row, id="", position=0, created_at="", updated_at="")
    return None if row is None else without_indexes(row)


def watch_key(row: Any) -> WatchKey:
    """Return the watch key that records when an object was last written or deleted."""
    match row:
        case Token():
            return "token", row.accessor_id
        case Policy():
            return "acl-policy", row.id
        case Role():
            return "acl-role", row.id
        case ConfigEntry():
            return "config", row.kind, row.name
        case Intention():
            return "intention", row.id
        case EntryJwt():
            return "intention-destination", row.service
        case _:
            return ("acl",)


def name_of(row: Any) -> str:
    """Return an object's user-facing name."""
    match row:
        case Token():
            description = f" ({row.description[:60]!r})" if row.description else ""
            return f"{'local ' if row.local else ''}token {row.accessor_id}{description}"
        case Policy():
            return f"policy {row.name}"
        case Role():
            return f"role {row.name}"
        case ConfigEntry():
            return f"{row.kind} {row.name}"
        case Intention():
            return f"intention {intentions.describe(row)}"
        case EntryJwt():
            return f"the JWT of service-intentions {row.service}"
        case _:
            assert isinstance(row, Bootstrap)
            return "the ACL bootstrap"


def definition_of(row: Any) -> str:
    """Return an object as JSON, without its secrets and indexes."""
    if isinstance(row, ConfigEntry):
        fields = {"Kind": row.kind, "Name": row.name, **without_secrets(row.kind, sanitized(row.kind, row.entry))}
    else:
        hidden = ("SecretHash", "SealedSecret", "Document", "CreateIndex", "ModifyIndex")
        fields = {name: value for name, value in msgspec.to_builtins(row).items() if name not in hidden}
    return msgspec.json.encode(fields).decode()
