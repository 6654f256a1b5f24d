"""Records of private keys that were stored in plain text, and that older backups therefore still contain.

They are internal KV entries, which servers of every release can store. Each record is written in the same batch that
repairs the entry that held the key.
"""

import msgspec

from raftstate.model.rows.exposed_key import INTENTION, ExposedKey
from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.state.commands import KVSet
from raftstate.state.result import ReadResult
from raftstate.state.store import Store

PREFIX = INTERNAL_PREFIX + "exposed-keys/"


def record_command(exposed: ExposedKey, index: int) -> KVSet:
    """Return the command that records a key. ``index``: the ModifyIndex of the row that held it."""
    return KVSet(f"{PREFIX}{index}/{exposed.kind}/{exposed.name}", msgspec.json.encode(exposed))


def list_all(store: Store) -> ReadResult:
    """List the exposed keys that may still be in use: all certificate keys, and others whose entry is unchanged."""
    exposed_keys = []
    for key in store.kv.order.with_prefix(PREFIX):
        record = store.kv.rows[key]
        exposed = msgspec.json.decode(record.value or b"", type=ExposedKey)
        if exposed.public_keys or _modify_index(store, exposed) == record.modify_index:
            exposed_keys.append(_with_display_name(store, exposed))
    return store.result(exposed_keys, ("config-all",), ("intentions",))


def _with_display_name(store: Store, exposed: ExposedKey) -> ExposedKey:
    row = store.intentions.by_id.get(exposed.name) if exposed.kind == INTENTION else None
    if row is None:
        return exposed
    return msgspec.structs.replace(exposed, name=f"{row.source_name} => {row.destination_name} ({row.id})")


def _modify_index(store: Store, exposed: ExposedKey) -> int:
    row = (
        store.intentions.by_id.get(exposed.name)
        if exposed.kind == INTENTION
        else store.config_entries.rows.get((exposed.kind, exposed.name))
    )
    return 0 if row is None else row.modify_index
