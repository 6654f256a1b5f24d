"""The operator RPCs of replication from the primary datacenter, which any node can call."""

from typing import Final, TypedDict

from node.backend.interface import Reads
from node.backend.protocol.declarations import (
    OPERATOR_WRITE,
    SLOW_S,
    Callers,
    OperatorRpc,
    Retry,
    Reveals,
    Spec,
    call_operator,
)

PRIMARY: Final = "primary"
SYNCING: Final = "syncing"
REPLICATING: Final = "replicating"
BLOCKED: Final = "blocked"
FAILING: Final = "failing"


class ReplicationStatus(TypedDict):
    """A datacenter's role and, in a secondary, the progress of replication."""

    State: str
    """``primary``, or in a secondary ``syncing``, ``replicating``, ``blocked`` or ``failing``."""
    PrimaryDatacenter: str
    Epoch: int
    """The number of promotions so far."""
    ReplicatedIndex: int
    """The index in the primary's log that this datacenter's global objects correspond to."""
    LagMs: int | None
    """How long ago they were last known to be current: 0 while replicating, None if they never were."""
    LastSuccess: str
    """RFC 3339, like ``LastError``; empty if there was none."""
    LastError: str
    LastErrorMessage: str
    Conflicts: list[str]
    """The first few local objects that replication would overwrite. They block it."""
    ConflictCount: int
    DiscardedChanges: int


class GetReplicationStatus(OperatorRpc[ReplicationStatus], frozen=True):
    """Return the status of replication. In a secondary, the leader is asked if there is one."""

    spec = Spec("replication.status", Callers.DATACENTERS, None, Retry.SAFE, reveals=Reveals.NOTHING)


class GetLeaderReplicationStatus(OperatorRpc[ReplicationStatus], frozen=True):
    """Return the leader's status of replication."""

    spec = Spec("replication.leader_status", Callers.DATACENTERS, OPERATOR_WRITE, Retry.SAFE, on_leader=True)


class StartReplication(OperatorRpc[ReplicationStatus], frozen=True):
    """Retry replication now, and return the status after that attempt."""

    spec = Spec(
        "replication.start", Callers.DATACENTERS, OPERATOR_WRITE, Retry.IDEMPOTENT, on_leader=True, timeout_s=SLOW_S
    )
    replace: bool = False
    """Whether to overwrite this datacenter's own global objects."""


class Promotion(TypedDict):
    """The result of a promotion."""

    PrimaryDatacenter: str
    Epoch: int
    PreviousPrimary: str
    """Empty if this datacenter was the primary already."""
    HandedOver: bool
    """Whether the previous primary stepped down and sent all of its changes."""
    LastSuccess: str
    """When replication from the previous primary last succeeded."""
    ConflictCount: int
    """If replication was blocked: the number of objects that now overwrite those of the previous primary."""
    Unreachable: list[str]
    """The datacenters that have not learned of the promotion yet."""


class Promote(OperatorRpc[Promotion], frozen=True):
    """Make this datacenter the primary."""

    spec = Spec(
        "replication.promote", Callers.DATACENTERS, OPERATOR_WRITE, Retry.ONCE, on_leader=True, timeout_s=SLOW_S
    )
    force: bool = False
    """Whether to do so even if the current primary cannot hand over its last changes."""


async def replication_status(backend: Reads) -> ReplicationStatus:
    """Return the status of replication."""
    return await call_operator(backend, GetReplicationStatus())
