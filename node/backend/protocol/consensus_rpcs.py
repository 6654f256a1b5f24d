"""The RPCs for the health of Raft: its progress, as ``lictor status`` shows it, and the repair of a server."""

from enum import StrEnum
from typing import Annotated

import msgspec

from node.backend.protocol.declarations import (
    OPERATOR_READ,
    OPERATOR_WRITE,
    SLOW_S,
    Callers,
    OperatorRpc,
    Retry,
    Spec,
    Text,
)
from raftstate.model.wire import Wire


class LaggingServer(Wire, frozen=True):
    """A server that responds to the leader, but has long lacked committed entries."""

    node: str
    entries: int
    seconds: float
    """For how long it has lacked the oldest of them."""


SLOW_AFTER_S = 0.2
"""A disk's syncs or a link's round trips count as slow if they take longer than this."""


class SlowServer(Wire, frozen=True):
    """A server whose syncs, or whose round trips to the leader, take this long."""

    node: str
    seconds: float


class StrayServer(Wire, frozen=True):
    """A server with this cluster's credentials that belongs to another cluster."""

    node: str
    address: str
    is_leader: bool


class BlockedPath(Wire, frozen=True):
    """A follower that has long failed to connect to another, while both have responded to the leader."""

    node: str
    peer: str
    address: str


class RepairRecord(Wire, frozen=True):
    """A server that has found its Raft data damaged, and has begun to copy the state from the leader."""

    node: str
    damage: str
    time: float


BANNED = "was expelled, or another host has taken over its name"


class ServerState(StrEnum):
    """How a server responds to a node's probe."""

    HAS_LEADER = "has-leader"
    UP = "up"
    ELECTING = "electing"
    """It is a voter with its data, and has no leader."""
    SLOW_DISK = "slow-disk"
    """Like `ELECTING`, and its disk is slow."""
    NO_DATA = "no-data"
    """It has no Raft data, and waits to join or to bootstrap."""
    BANS = "bans"
    """The node is `BANNED`."""
    FINDS_EXPIRED = "finds-expired"
    """By its clock, the node's certificate has expired."""
    LOOKS_EXPIRED = "looks-expired"
    """By the node's clock, its certificate has expired."""
    REJECTS = "rejects"
    """It closes the connection for another reason."""
    UNTRUSTED = "untrusted"
    UNREACHABLE = "unreachable"


VOTING = (ServerState.HAS_LEADER, ServerState.ELECTING, ServerState.SLOW_DISK)
ACCEPTING = (ServerState.UP, ServerState.NO_DATA, *VOTING)
"""The states of a server that runs, and accepts the node."""


class ProbedServer(Wire, frozen=True):
    """A server as a node without a leader sees it."""

    node: str
    address: str
    state: ServerState
    error: str = ""
    in_other_cluster: bool = False
    """Whether the node is a server, and has the data of another cluster than this one."""
    is_port_closed: bool = False
    """Whether its host has refused the connection. Mere silence may also be a pause or a partition."""
    objection: str = ""
    """Why the node does not follow this server's cluster; see `node.backend.protocol.lineage.RefusalReason`."""


class Renewal(Wire, frozen=True):
    """The last attempt of a node without a leader to renew its certificate."""

    error: str = ""
    is_refused: bool = False
    """Whether the error is the servers' decision, and not an outage."""


class Consensus(Wire, frozen=True):
    """The leader's view of Raft's progress."""

    leader: str = ""
    uncommitted_seconds: float = 0.0
    """For how long the oldest uncommitted entry has waited."""
    waiting_for: tuple[str, ...] = ()
    """The voters that have not stored that entry."""
    lagging: tuple[LaggingServer, ...] = ()
    strays: tuple[StrayServer, ...] = ()
    blocked: tuple[BlockedPath, ...] = ()
    repairs: tuple[RepairRecord, ...] = ()
    slow_disks: tuple[SlowServer, ...] = ()
    slow_links: tuple[SlowServer, ...] = ()
    unreachable: dict[str, str] = {}
    """The addresses of the servers that call the leader, but do not respond to it."""


class GetConsensus(OperatorRpc[Consensus], frozen=True):
    """Return the leader's view. It needs no quorum, so it also works while nothing can be committed."""

    spec = Spec("raft.consensus", Callers.DATACENTERS, OPERATOR_READ, Retry.SAFE, on_leader=True)


class BeginRepair(OperatorRpc[str], frozen=True):
    """Remove a damaged server from Raft and return "", or return the server whose repair it must wait for."""

    spec = Spec("raft.repair", Callers.SERVERS, OPERATOR_WRITE, Retry.IDEMPOTENT, on_leader=True, timeout_s=SLOW_S)
    id: Text
    damage: str
    address: str = ""
    """The address of the damaged server, which may be a copy of the member."""


class GiveUpVote(OperatorRpc[None], frozen=True):
    """Remove the calling server, which has no Raft data. It completes when a quorum has committed the removal."""

    spec = Spec("raft.give_up", Callers.SERVERS, OPERATOR_WRITE, Retry.IDEMPOTENT, on_leader=True, timeout_s=SLOW_S)
    id: Text
    address: Text
    was_member: bool = False
    """Whether its host remembers a cluster."""
    has_set_aside: bool = False


class GetUnreachable(OperatorRpc[dict[str, float]], frozen=True):
    """Return for how many seconds one server has failed to connect to others, by Raft ID."""

    spec = Spec("raft.unreachable", Callers.SERVERS, OPERATOR_READ, Retry.SAFE)


class ProbeMember(OperatorRpc[bool], frozen=True):
    """Return whether one server can reach a member now."""

    spec = Spec("raft.probe_member", Callers.SERVERS, OPERATOR_READ, Retry.SAFE)
    id: str


class GetSyncTime(OperatorRpc[float], frozen=True):
    """Return how many seconds one server's recent syncs took."""

    spec = Spec("raft.sync_time", Callers.SERVERS, OPERATOR_READ, Retry.SAFE)


class SlowLink(Wire, frozen=True):
    """A simulated link in one direction. A bandwidth of 0 is unlimited."""

    bytes_per_second: Annotated[float, msgspec.Meta(ge=0, le=1e12)] = 0.0
    delay_seconds: Annotated[float, msgspec.Meta(ge=0, le=10)] = 0.0


class SlowDown(OperatorRpc[None], frozen=True):
    """Delay the receiving server's syncs, and the Raft traffic from these servers. It replaces the previous call."""

    spec = Spec("faults.slow", Callers.NOBODY, OPERATOR_WRITE, Retry.IDEMPOTENT)
    disk_seconds: float = 0.0
    links: dict[str, SlowLink] = {}
