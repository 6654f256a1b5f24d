"""Cluster membership: voters, learners, and safe single-server changes (Raft thesis, chapter 4).

A membership entry holds the whole membership rather than a change, so undoing an uncommitted one means falling back
to the previous entry. It takes effect as soon as it is in the log.
"""

from collections.abc import Callable, Iterable

import msgspec


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A server. `address` is host:port of its peer listener; a learner receives the log and does not vote."""

    id: str
    address: str = ""
    voter: bool = True


class Members(msgspec.Struct, frozen=True):
    """A membership, sorted by id."""

    all: tuple[Member, ...] = ()

    @classmethod
    def of(cls, members: Iterable[Member]) -> Members:
        """Build from members in any order; if two have the same ID, the later one wins."""
        by_id = {member.id: member for member in members}
        return cls(tuple(by_id[key] for key in sorted(by_id)))

    @property
    def voters(self) -> tuple[str, ...]:
        """Ids of the voters."""
        return tuple(member.id for member in self.all if member.voter)

    def get(self, server: str) -> Member | None:
        """Return the member with that ID, if any."""
        return next((member for member in self.all if member.id == server), None)

    def put(self, member: Member) -> Members:
        """Return the membership with `member` added or updated."""
        return Members.of((*self.all, member))

    def without(self, server: str) -> Members:
        """Return the membership without that server."""
        return Members(tuple(member for member in self.all if member.id != server))

    def step_error(self, after: Members) -> str | None:
        """Return why `after` may not follow this membership, or None if it may.

        Only a change of at most one voter guarantees that every old majority overlaps every new one.
        """
        if not after.voters:
            return "a cluster needs a voter: add another server before removing this one"
        if len(set(self.voters) ^ set(after.voters)) > 1:
            return "only one voter may be added or removed at a time"
        for new in [item for item in after.all if item not in self.all]:
            owner = next((item for item in after.all if item.id != new.id and item.address == new.address), None)
            if owner is not None:
                return (
                    f"{new.address} is the address of {owner.id}: give {new.id} its own, or remove {owner.id} first "
                    f"(`lictor operator raft remove-peer -id {owner.id}`)"
                )
        return None

    def quorum_value(self, value_of: Callable[[str], float]) -> float:
        """The greatest value that a majority of the voters has reached; needs at least one voter."""
        values = sorted([value_of(member.id) for member in self.all if member.voter], reverse=True)
        return values[len(values) // 2]

    def is_quorum(self, servers: Iterable[str]) -> bool:
        """Whether these servers hold a majority of the votes."""
        voters = set(self.voters)
        return 2 * len(voters.intersection(servers)) > len(voters)


class CommittedMembers(msgspec.Struct, frozen=True, rename="pascal"):
    """The membership that a cluster had at a committed index."""

    cluster_id: str
    index: int
    members: Members


class Recovery(msgspec.Struct, frozen=True, rename="pascal"):
    """Settings that an operator forces on a cluster that has lost its quorum.

    They apply until an entry of a term later than `term` (the server's term at the time) replaces them. The next
    leader writes them to the log.
    """

    term: int
    members: Members
    cluster_id: str
    former_cluster_id: str = ""
    kept_index: int = 0
    """The index of the state that the server has kept."""


def encode_members(members: Members) -> bytes:
    """Encode a membership for the log and for snapshots; equal memberships give equal bytes."""
    return msgspec.msgpack.encode(members.all)


def decode_members(data: bytes) -> Members:
    """Decode the output of `encode_members`. Raises ValueError."""
    return Members.of(msgspec.msgpack.decode(data, type=tuple[Member, ...])) if data else Members()
