"""The record that each new leader writes, from which the history gets elections and lost quorums."""

from typing import TypedDict

from node.backend.protocol.declarations import OPERATOR_READ, Callers, OperatorRpc, Retry, Spec
from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.model.wire import Wire

ELECTION_KEY = INTERNAL_PREFIX + "election"
"""It has the last `Election` in JSON. Every release can store that."""


class Election(Wire, frozen=True):
    """Times are seconds since the epoch, by the new leader's clock."""

    leader: str
    term: int
    time: float
    previous: str = ""
    """The last leader. It is empty if no running server remembers one."""
    leaderless_since: float = 0.0
    """The last contact with ``previous``, or else the last write. It is 0 in a new cluster."""
    was_quorum_lost: bool = False
    absent: tuple[str, ...] = ()
    """After a lost quorum: the servers that were started or resumed in that time, or that still do not respond."""
    is_same_term: bool = False
    """Whether the leader has resumed after a pause, without an election."""


class LostLeader(TypedDict):
    """A former leader's Raft ID, and the time since a server last heard from it."""

    ID: str
    Seconds: float
    WasPaused: bool


class GetLostLeader(OperatorRpc[LostLeader | None], frozen=True):
    """Return the last leader that one server has lost; None if it has lost none since its start."""

    spec = Spec("raft.lost_leader", Callers.SERVERS, OPERATOR_READ, Retry.SAFE)
    term: int
    """The new leader's."""
    recorded_term: int
    """That of the last stored `Election`."""
