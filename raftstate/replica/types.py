"""Interfaces that a Replica uses, and the values it returns."""

from typing import Literal, Protocol

import msgspec

from raftstate.raft.core import Member

ReadMode = Literal["stale", "default", "consistent"]


class Peers(Protocol):
    """What the replica needs from the peer transport."""

    def send(self, peer: str, data: bytes) -> None:
        """Send one message, without blocking; drop it if there is no connection or its buffer is full."""

    def send_notice(self, peer: str, data: bytes) -> None:
        """Like `send`, for a stall notice. It is called in another thread, while the event loop is held."""

    def set_peers(self, addresses: dict[str, str]) -> None:
        """Set the other members, as ID -> host:port. Connect to these and disconnect from the rest."""


class ReadStamp(msgspec.Struct, frozen=True):
    """Freshness of a read: it sees all changes up to `index`, which is a state index like those in rows."""

    index: int
    known_leader: bool
    last_contact_ms: int


class RaftStatus(msgspec.Struct, frozen=True):
    """The Raft status as one server sees it. All indexes are log indexes.

    `role` is follower, candidate or leader; `lag` maps each follower to the number of entries that it lacks.
    """

    id: str
    role: str
    term: int = 0
    leader: str | None = None
    commit_index: int = 0
    applied_index: int = 0
    first_index: int = 0
    last_index: int = 0
    durable_index: int = 0
    snapshot_index: int = 0
    last_contact_ms: int = 2**31 - 1
    members: tuple[Member, ...] = ()
    lag: dict[str, int] = msgspec.field(default_factory=dict)
    failure: str | None = None
    cluster_id: str = ""
    """Empty until the cluster has one."""
    last_contact_s: dict[str, float] = msgspec.field(default_factory=dict)
    """On the leader: seconds since each other member last responded, or since the election if it has not."""
    disconnected: frozenset[str] = frozenset()
    """On the leader: members whose connection broke and that have not responded since."""
    round_trip_s: dict[str, float] = msgspec.field(default_factory=dict)
    """On the leader: how long a recent heartbeat to each other member and its reply took."""
