"""Which writes a backup and a running cluster have in common. Pure, apart from the RPC's declaration.

A recovery or a restore continues from an earlier state, and drops the writes that had followed it. Later writes may
reuse their indexes. So the state records each such *rollback*, and backups carry that record.
"""

from node.backend.protocol.declarations import Callers, Need, OperatorRpc, Retry, Spec
from raftstate.acl import WRITE
from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.model.wire import Wire, from_json_or

ROLLBACKS_KEY = INTERNAL_PREFIX + "rollbacks"
"""Has the rollbacks in JSON. Every release can store that, so it needs no feature level."""
ROLLBACKS_MAX = 100


class Rollback(Wire, frozen=True):
    """One recovery or restore."""

    kept_index: int
    """The index of the state from which the cluster continued."""
    from_cluster: str
    """The ID of the cluster that had that state; empty if it is unknown."""
    to_cluster: str
    id: str = ""
    """Distinguishes two restores of one backup; empty for a recovery."""


class Rollbacks(Wire, frozen=True):
    """A state's cluster, and its rollbacks with the oldest first."""

    cluster_id: str = ""
    rollbacks: tuple[Rollback, ...] = ()


class GetRollbacks(OperatorRpc[Rollbacks], frozen=True):
    """Return those of the running cluster."""

    spec = Spec("raft.rollbacks", Callers.DATACENTERS, Need("acl", WRITE), Retry.SAFE, on_leader=True)


def decode_rollbacks(value: bytes | None) -> tuple[Rollback, ...]:
    """Return the rollbacks in a value of `ROLLBACKS_KEY`."""
    return from_json_or(value, tuple[Rollback, ...], ())


def last_common_index(backup: Rollbacks, backup_index: int, current: Rollbacks) -> int | None:
    """Return the index up to which a backup and the current state have the same writes.

    That is ``backup_index`` if the cluster has had the backup's state. It is None if one of the two has changed its
    cluster without a record, as with releases up to 0.12.0.
    """
    own = _not_in(backup, current)
    other = _not_in(current, backup)
    origins = {_origin(own), _origin(other)} - {""}
    if None in origins or len(origins) > 1:
        return None
    return min([backup_index, *(item.kept_index for item in (*own.rollbacks, *other.rollbacks))])


def has_other_restore(backup: Rollbacks, current: Rollbacks) -> bool:
    """Whether the cluster has had a restore that the backup does not know."""
    return any(rollback.id for rollback in _not_in(current, backup).rollbacks)


def _not_in(state: Rollbacks, other: Rollbacks) -> Rollbacks:
    """Return the rollbacks that follow the last one which both have."""
    start = 0
    for position, rollback in enumerate(state.rollbacks):
        if rollback in other.rollbacks:
            start = position + 1
    return Rollbacks(state.cluster_id, state.rollbacks[start:])


def _origin(state: Rollbacks) -> str | None:
    """Return the cluster's ID before these rollbacks; None if they do not lead from there to its current one."""
    cluster_id = state.cluster_id
    for rollback in reversed(state.rollbacks):
        if cluster_id not in ("", rollback.to_cluster):
            return None
        cluster_id = rollback.from_cluster
    return cluster_id
