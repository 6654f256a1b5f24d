"""The rows in recorded changes: their types, which object they belong to, and whether two are the same. Pure."""

from typing import Any

import msgspec

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.history_rpcs import Registration, RowChange
from raftstate.model.rows.acl import Policy, Role
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.rows.kv import KVEntry
from raftstate.model.rows.prepared_query import PreparedQuery
from raftstate.state.entry_jwt import EntryJwt
from raftstate.state.setting_tables import ConfigEntry

RENAMABLE = (h.POLICY, h.ROLE, h.QUERY)
ABSENT = 0
"""The fingerprint of an object that does not exist."""
_ROW_TYPES = {
    h.KEY: KVEntry,
    h.INTENTION: Intention,
    h.ENTRY_JWT: EntryJwt,
    h.POLICY: Policy,
    h.ROLE: Role,
    h.QUERY: PreparedQuery,
    h.SERVICE: Registration,
}
_STAMPS = frozenset({"CreateIndex", "ModifyIndex", "CreatedAt", "UpdatedAt", "Position"})

Identity = tuple[str, str, str]
"""An object's kind, its name or ID, and an instance's node."""


def row_of(kind: str, recorded: Any) -> Any:
    """Return a row from its decoded form; None for None."""
    return recorded and msgspec.convert(recorded, _ROW_TYPES.get(kind, ConfigEntry))


def entry_row(service: str, jwt: JwtRequirement | None, meta: dict[str, str]) -> EntryJwt | None:
    """Return a ``service-intentions`` entry's own fields as they are recorded; None if it has neither."""
    return EntryJwt(service, jwt, meta or msgspec.UNSET) if jwt or meta else None


def identity_of(change: RowChange) -> Identity:
    """Return what identifies an object in all of its changes. Its second part is in the bytes of their records."""
    if change.kind in RENAMABLE and (side := change.before or change.after):
        return change.kind, side["ID"], ""
    return change.kind, change.instance or change.name, change.node


def fingerprint(row: Any) -> int:
    """Return a number that is equal for rows with the same content. It is valid only within this process."""
    if row is None:
        return ABSENT
    if isinstance(row, KVEntry):
        return hash((row.value, str(row.flags)))  # Python reduces large integers before it hashes them
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(row.service if isinstance(row, Registration) else row))
    content = {name: value for name, value in fields.items() if name not in _STAMPS}
    return hash(msgspec.msgpack.encode(content, order="sorted"))


def fingerprint_before(change: RowChange) -> int | None:
    """Return the `fingerprint` of the object before a change; None if that was not kept."""
    if change.before is None and change.action not in h.CREATIONS:
        return None
    return fingerprint(row_of(change.kind, change.before))


def fingerprint_after(change: RowChange) -> int | None:
    """Like `fingerprint_before`."""
    if change.after is None and change.action not in h.DELETIONS:
        return None
    return fingerprint(row_of(change.kind, change.after))
