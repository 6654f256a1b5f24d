"""Tables of replication from the primary datacenter."""

from raftstate.model.rows.replication import DiscardedChange, ObjectKey, ReplicationState
from raftstate.state.store import Store
from raftstate.state.table import Table


class ReplicationStates(Table[str, ReplicationState]):
    """The replication state: one row or none."""

    name, row_type, keyed_by, since_level = "replication", ReplicationState, "", 2


class DiscardedChanges(Table[ObjectKey, DiscardedChange]):
    """The last discarded change of each object."""

    name, row_type, keyed_by, since_level = "discarded-changes", DiscardedChange, "key", 2


def replication_state(store: Store) -> ReplicationState | None:
    """Return the replication state, or None."""
    return store.of(ReplicationStates).rows.get("")


def is_secondary(store: Store) -> bool:
    """Whether the store's global objects are a copy of the primary datacenter's."""
    state = replication_state(store)
    return state is not None and state.is_secondary
