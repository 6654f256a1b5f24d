"""``service-intentions`` configuration entries: a view of the intentions of one destination service.

The entry itself is not stored: writing it replaces the service's intentions, and reading it returns them. Only its
top-level ``JWT`` has its own table, in `raftstate.state.entry_jwt`. Names in the entry are services or
``service:instance``, never bare instance IDs. Source: Consul's service-intentions entry.
"""

from __future__ import annotations

import hashlib
import uuid
from typing import Any

import msgspec

from raftstate.model.rows.intention import WILDCARD, Intention, Permission, as_written, display_action, with_jwt
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.wire import Wire
from raftstate.state import entry_jwt, intentions
from raftstate.state.commands import UpsertIntention
from raftstate.state.intention_tables import intention_key
from raftstate.state.levels import level_of
from raftstate.state.names import require_service_name
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step, to_plain
from raftstate.state.store import Store

KIND = "service-intentions"


class _Source(Wire, frozen=True):
    name: str
    action: str = ""
    permissions: tuple[Permission, ...] | None = None
    description: str = ""
    type: str = "consul"
    namespace: str = "default"
    peer: str = ""
    ports: tuple[str, ...] | None = None
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")


class _Entry(Wire, frozen=True):
    sources: tuple[_Source, ...] = ()
    meta: dict[str, str] = {}
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")


def put(step: Step, name: str, entry: dict[str, Any], cas_index: int | None) -> bool:
    """Replace the intentions of service ``name`` with those of the entry."""
    if cas_index is not None and cas_index != _modify_index(step.store, name):
        return False
    if name != WILDCARD:
        require_service_name(name, f"name of the {KIND} entry")
    try:
        parsed_entry = msgspec.convert(entry, _Entry)
    except msgspec.ValidationError as error:
        raise Refused(INVALID, f"the {KIND} entry of {name!r} is invalid: {error}") from error
    written_keys, keeps_order = set(), level_of(step.store) > 0
    for number, source in enumerate(parsed_entry.sources):
        row = Intention(
            source.name,
            name,
            id=_new_id(step, name, number),
            description=source.description,
            source_ns=source.namespace,
            source_type=source.type,
            action=source.action,
            permissions=source.permissions or (),
            position=number + 1 if keeps_order else 0,
            meta=parsed_entry.meta,
            source_peer=source.peer if level_of(step.store) > 1 else "",
            ports=source.ports or msgspec.UNSET,
        )
        command = UpsertIntention(row, resolve=False)
        row = with_jwt(intentions.resolve_intention(step.store, row, resolve=False), source.jwt or parsed_entry.jwt)
        key = intention_key(intentions.put(step, command, row))
        if key in written_keys:
            raise Refused(INVALID, f"the {KIND} entry of {name!r} lists the source {source.name!r} twice")
        written_keys.add(key)
    for row in _rows(step.store, name):
        if intention_key(row) not in written_keys:
            intentions.remove(step, row)
    if written_keys and (parsed_entry.jwt or any(source.jwt for source in parsed_entry.sources)):
        entry_jwt.record(step, name, parsed_entry.jwt)
    else:
        entry_jwt.remove(step, name)
    return True


def delete(step: Step, name: str, cas_index: int | None) -> bool:
    """Delete the intentions of service ``name``."""
    if cas_index is not None and cas_index != _modify_index(step.store, name):
        return False
    for row in _rows(step.store, name):
        intentions.remove(step, row)
    entry_jwt.remove(step, name)
    return True


def _new_id(step: Step, name: str, number: int) -> str:
    """Return an ID that is unique and the same on every replica, because it derives from the log index."""
    entry = f"/{name}" if level_of(step.store) >= 8 else ""  # the entries of a batch share their index
    digest = hashlib.blake2b(f"{KIND}/{step.index}/{number}{entry}".encode(), digest_size=16).digest()
    return str(uuid.UUID(bytes=digest, version=4))


def _rows(store: Store, name: str) -> list[Intention]:
    """Return a service's intentions by descending precedence, as Consul does, then in the order they were written."""
    rows = intentions.in_order(store.intentions.by_watch.get(("intention-destination", name), {}).values())
    return sorted(rows, key=lambda row: (-row.precedence, row.position))


def _modify_index(store: Store, name: str) -> int:
    rows = _rows(store, name)
    return store.changed_at(("intention-destination", name)) if rows else 0


def _entry_response(store: Store, name: str) -> dict[str, Any] | None:
    rows = _rows(store, name)
    if not rows:
        return None
    jwt = entry_jwt.displayed_jwt(store, name)
    return {
        "Kind": KIND,
        "Name": name,
        "Sources": [_source_response(as_written(row), jwt=row.jwt != jwt and not row.denies) for row in rows],
        "Meta": dict(rows[0].meta),
        **({"JWT": to_plain(jwt)} if jwt is not None else {}),
        "CreateIndex": min(row.create_index for row in rows),
        "ModifyIndex": _modify_index(store, name),
    }


def _source_response(row: Intention, *, jwt: bool) -> dict[str, Any]:
    """Render one source. Set ``jwt`` if the source has its own JWT requirement rather than the entry's."""
    response: dict[str, Any] = {
        "Name": f"{row.source_service}:{row.source_name}" if row.source_service else row.source_name,
        "Type": row.source_type,
        "Precedence": row.precedence,
        "Description": row.description,
    }
    if row.source_peer:
        response["Peer"] = row.source_peer
    if row.ports:
        response["Ports"] = list(row.ports)
    if row.permissions:
        response["Permissions"] = [_permission_response(permission) for permission in row.permissions]
    else:
        response["Action"] = display_action(row.action)
    if jwt and row.jwt is not None:
        response["JWT"] = to_plain(row.jwt)
    return response


def _permission_response(permission: Permission) -> dict[str, Any]:
    response: dict[str, Any] = to_plain(permission) | {"Action": display_action(permission.action)}
    if permission.jwt is None:
        del response["JWT"]
    return response


def get(store: Store, name: str) -> ReadResult:
    """The intentions of a service as an entry, or None."""
    return store.result(_entry_response(store, name), ("intention-destination", name))


def list_all(store: Store) -> ReadResult:
    """An entry for each destination service."""
    names = sorted({key[3] for key in store.intentions.rows if not key[2]})
    return store.result([_entry_response(store, name) for name in names], ("intentions",))
