"""The lineage and the rollbacks in the replicated state."""

from collections.abc import Mapping
from functools import lru_cache

import msgspec

from node.backend.protocol.lineage import Lineage, of_state
from node.backend.protocol.rollbacks import ROLLBACKS_KEY, ROLLBACKS_MAX, Rollback, decode_rollbacks
from raftstate.model.rows.kv import LINEAGE_KEY
from raftstate.model.wire import from_json_or
from raftstate.state.commands import KVSet
from raftstate.state.store import Store


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of `LINEAGE_KEY`, in JSON. Every release can store that, so it needs no feature level."""

    lineage: Lineage = ()
    former_servers: Mapping[str, str] = {}
    """The addresses of the servers that the last recovery has replaced, by name."""
    recovered_at: float = 0.0
    """In seconds since the epoch."""
    began_empty_at: float = 0.0
    """Likewise; 0 if the state is from a recovery, or from an older release."""
    may_be_copy: bool = False
    """Whether a server of another node CA responded at a former server's address. It may run the original."""


def record_in(store: Store) -> Record:
    """Return the stored record; an empty one if there is none."""
    row = store.kv.rows.get(LINEAGE_KEY)
    return decode_record(row.value or b"") if row is not None else Record()


def lineage_of(store: Store, cluster_id: str) -> Lineage:
    """Return a cluster's lineage, even if no leader has stored it yet. It is empty while the ID is unknown."""
    if not cluster_id:
        return ()
    return of_state(record_in(store).lineage, cluster_id, is_new=not store.ca_roots.rows)


def storing(record: Record) -> KVSet:
    """Return the write that stores a record."""
    return KVSet(LINEAGE_KEY, msgspec.json.encode(record))


def rollbacks_in(store: Store) -> tuple[Rollback, ...]:
    """Return the stored rollbacks."""
    row = store.kv.rows.get(ROLLBACKS_KEY)
    return decode_rollbacks(row.value) if row is not None else ()


def storing_rollbacks(rollbacks: tuple[Rollback, ...]) -> KVSet:
    """Return the write that stores the newest of these."""
    return KVSet(ROLLBACKS_KEY, msgspec.json.encode(rollbacks[-ROLLBACKS_MAX:]))


@lru_cache(maxsize=4)
def decode_record(value: bytes) -> Record:
    """Return the record in a value of `LINEAGE_KEY`; an empty one if it is invalid."""
    return from_json_or(value, Record, Record())  # up to 0.10.0, a client could write this key
