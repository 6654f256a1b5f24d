"""``service-intentions`` configuration entries: a view of the intentions of one destination service.

The entry itself is not stored: writing it replaces the service's intentions, and reading it returns them. Only its
top-level ``JWT`` and its ``Meta`` have a table; see `raftstate.state.entry_fields`. Names in the entry are services
or ``service:instance``, never bare instance IDs. Source: Consul's service-intentions entry.
"""

import hashlib
import uuid
from collections.abc import Collection
from typing import Any

import msgspec

from raftstate.model.rows.intention import WILDCARD, Intention, Permission, as_written, display_action, with_jwt
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.wire import Wire
from raftstate.state import entry_fields, entry_jwt, intentions
from raftstate.state.commands import UpsertIntention
from raftstate.state.entry_jwt import EntryJwt, EntryJwts
from raftstate.state.instance_allows import contradiction
from raftstate.state.intention_tables import intention_key
from raftstate.state.levels import rules_of
from raftstate.state.names import require_meta, require_service_name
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
    owns_fields = rules_of(step.store).entry_owns_jwt_and_meta
    if owns_fields and parsed_entry.jwt and "Sources" not in entry and entry_jwt.sources_of(step.store, name):
        raise Refused(
            INVALID,
            f"the {KIND} entry of {name!r} omits Sources: list them, or delete them all with Sources = []",
        )
    keeps_order = rules_of(step.store).keeps_order_of_sources
    written_keys = set()
    for number, source in enumerate(parsed_entry.sources):
        row = msgspec.structs.replace(
            _intention_of(step.store, name, parsed_entry, source),
            id=_new_id(step, name, number),
            position=number + 1 if keeps_order else 0,
        )
        command = UpsertIntention(row, resolve=False)
        if owns_fields:
            row = _with_own_meta(step.store, row)
        key = intention_key(intentions.put(step, command, row))
        if key in written_keys:
            raise Refused(INVALID, f"the {KIND} entry of {name!r} lists the source {source.name!r} twice")
        written_keys.add(key)
    for row in _rows(step.store, name):
        if intention_key(row) not in written_keys:
            intentions.remove(step, row)
    if owns_fields:
        require_meta(parsed_entry.meta, "entry")
        entry_fields.record(step, EntryJwt(name, parsed_entry.jwt, parsed_entry.meta))
        entry_fields.drop_needless(step, name)
    elif written_keys and (parsed_entry.jwt or any(source.jwt for source in parsed_entry.sources)):
        entry_jwt.record(step, name, parsed_entry.jwt)
    else:
        entry_jwt.remove(step, name)
    return True


def _with_own_meta(store: Store, row: Intention) -> Intention:
    """A source gets a copy of its entry's ``Meta``, unless it is stored with metadata of its own."""
    old = store.intentions.rows.get(intention_key(row))
    own = {} if old is None else entry_fields.own_meta(store, old)
    return msgspec.structs.replace(row, meta=own) if own else row


def _intention_of(store: Store, name: str, entry: _Entry, source: _Source) -> Intention:
    """Return the validated intention for one of an entry's sources."""
    row = Intention(
        source.name,
        name,
        description=source.description,
        source_ns=source.namespace,
        source_type=source.type,
        action=source.action,
        permissions=source.permissions or (),
        meta=entry.meta,
        source_peer=source.peer if rules_of(store).allows_linked_clusters else "",
        ports=source.ports or msgspec.UNSET,
    )
    return with_jwt(intentions.resolve_intention(store, row, resolve=False), source.jwt or entry.jwt)


def instance_problem(
    store: Store, name: str, entry: dict[str, Any], cas_index: int | None, exempt_ids: Collection[str]
) -> str:
    """Return why an allow for an instance forbids writing an entry, which is empty for a deletion; or ``""``.

    This is checked before a write is logged. ``exempt_ids``: the intentions that the same write changes or deletes.
    """
    rows = store.intentions.by_watch.get(("intention-destination", name, WILDCARD), {}).values()
    to_instances = [row for row in rows if row.id not in exempt_ids]
    if not to_instances or cas_index not in (None, _modify_index(store, name)):
        return ""
    try:
        parsed = msgspec.convert(entry, _Entry)
        after = [_intention_of(store, name, parsed, source) for source in parsed.sources]
    except msgspec.ValidationError, Refused:
        return ""  # the write itself reports that
    return contradiction(name, _rows(store, name), after, to_instances)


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
    entry = f"/{name}" if rules_of(step.store).separates_ids_in_batch else ""
    digest = hashlib.blake2b(f"{KIND}/{step.index}/{number}{entry}".encode(), digest_size=16).digest()
    return str(uuid.UUID(bytes=digest, version=4))


def _rows(store: Store, name: str) -> list[Intention]:
    return sorted(entry_jwt.sources_of(store, name), key=entry_fields.entry_order)


def _modify_index(store: Store, name: str) -> int:
    return store.changed_at(("intention-destination", name)) if entry_jwt.has_entry(store, name) else 0


def _entry_response(store: Store, name: str) -> dict[str, Any] | None:
    if not entry_jwt.has_entry(store, name):
        return None
    rows = _rows(store, name)
    modify_index = _modify_index(store, name)
    jwt = entry_jwt.displayed_jwt(store, name)
    return {
        "Kind": KIND,
        "Name": name,
        "Sources": [_source_response(as_written(row), jwt=row.jwt != jwt and not row.denies) for row in rows],
        "Meta": dict(entry_fields.meta_of(store, name)),
        **({"JWT": to_plain(jwt)} if jwt is not None else {}),
        "CreateIndex": min((row.create_index for row in rows), default=modify_index),
        "ModifyIndex": modify_index,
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
    table = store.intentions
    own_fields = store.of(EntryJwts).rows
    version = (store.changed_at(("intentions",)), rules_of(store), list(own_fields.values()))
    if table.entries is None or table.entries[0] != version:  # a thousand take 20 ms, and few writes affect them
        names = {key[3] for key in table.rows if not key[2]}.union(own_fields)
        entries = (_entry_response(store, name) for name in sorted(names))
        table.entries = version, [entry for entry in entries if entry is not None]
    return store.result(list(table.entries[1]), ("intentions",))
