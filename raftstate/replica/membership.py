"""Membership changes and leadership transfers, each awaited until it has taken effect."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from raftstate.errors import (
    MembershipRefused,
    NoQuorum,
    NotLeader,
    RaftError,
    TransferFailed,
    UnknownOutcome,
)
from raftstate.raft.core import Member, Members, RaftCore
from raftstate.raft.replication import ProposeDone
from raftstate.replica.conditions import Conditions
from raftstate.transport.link import server_address

RESPONSE_WAIT_S = 3.0
"""How long a removal waits for the remaining voters to show that they are replicating."""


class Propose(Protocol):
    """Submits a proposal to a core, and returns once it is applied. Raises NotLeader, UnknownOutcome."""

    async def __call__(self, propose: Callable[[RaftCore, ProposeDone], object], timeout_s: float, /) -> Any: ...


class Membership:
    """One replica's interface to the cluster's membership.

    `running_core` returns its core, or raises Stopped if it is not running.
    """

    def __init__(
        self,
        running_core: Callable[[], RaftCore],
        conditions: Conditions,
        clock: Callable[[], float],
        *,
        wake: Callable[[], None],
        propose: Propose,
    ) -> None:
        self._running_core, self._conditions, self._clock = running_core, conditions, clock
        self._wake, self._propose = wake, propose
        self._successors: set[str] = set()
        """During `hand_over`: the voters that could take over, and whose connections have not broken since."""

    async def wait_leader(self, timeout_s: float) -> str:
        """Wait until a leader is known and, if it is this server, ready to serve. Raises NoQuorum."""
        core = self._running_core()

        def has_leader() -> bool:
            return core.leader is not None and (not core.is_leader or core.applied >= core.noop_index)

        await self._conditions.until(has_leader, timeout_s)
        assert core.leader is not None
        return core.leader

    async def wait_until_voter(self, timeout_s: float) -> bool:
        """Wait until this server has caught up and become a voter; return False on timeout."""
        core = self._running_core()

        def is_voter() -> bool:
            return core.id in core.members.voters and not core.has_outdated_members and core.leader is not None

        try:
            await self._conditions.until(is_voter, timeout_s)
        except NoQuorum:
            return False
        return True

    async def add(self, server: str, address: str, timeout_s: float = 60.0) -> None:
        """Add a server as a learner, and wait until it has caught up and become a voter.

        Raises MembershipRefused, NotLeader, or NoQuorum if it does not catch up and remains a learner.
        """
        core = self._running_core()
        try:
            server_address(address)
        except RaftError as error:
            raise MembershipRefused(f"{server!r} cannot be added: {error}") from None
        await self._wait_committed(core, timeout_s)
        existing_member = core.members.get(server)
        if existing_member is None or not existing_member.voter or existing_member.address != address:
            member = Member(server, address, bool(existing_member and existing_member.voter))
            await self._propose(lambda core, done: core.change_members(lambda all: all.put(member), done), timeout_s)

        def is_voter() -> bool:
            current = core.members.get(server)
            return current is None or (current.voter and core.membership_index <= core.commit) or not core.is_leader

        try:
            await self._conditions.until(is_voter, timeout_s)
        except NoQuorum:
            raise NoQuorum(
                f"{server!r} was added as a non-voter and has not caught up within {timeout_s:g} s: check that it "
                f"is running and reachable at {address}, or run `lictor operator raft remove-peer -id {server}`"
            ) from None
        if not core.is_leader:
            raise UnknownOutcome(
                f"leadership was lost while {server!r} was catching up: check the membership and retry"
            )

    async def move(self, addresses: Mapping[str, str], timeout_s: float = 10.0) -> None:
        """Change the addresses of several members at once, so that they can swap them.

        Raises MembershipRefused, NotLeader, UnknownOutcome, NoQuorum.
        """

        def moved(members: Members) -> Members:
            return Members.of(Member(old.id, addresses.get(old.id, old.address), old.voter) for old in members.all)

        await self._wait_committed(self._running_core(), timeout_s)
        await self._propose(lambda core, done: core.change_members(moved, done), timeout_s)

    async def require_quorum_without(self, server: str) -> None:
        """Return once a majority of the other voters has responded. Raises MembershipRefused, NotLeader."""
        core = self._running_core()
        asked_at = self._clock()
        committed = core.commit

        def is_decided() -> bool:
            remaining = core.members.without(server)
            if not core.is_leader or not remaining.voters:  # the change itself is refused
                return True
            return remaining.is_quorum(core.replicating(asked_at, committed))

        try:
            await self._conditions.until(is_decided, RESPONSE_WAIT_S + core.config.heartbeat_s)
        except NoQuorum:
            failed = set(core.members.voters) - core.replicating(asked_at, committed) - {server}
            raise MembershipRefused(
                f"removing {server} would lose the quorum, because these servers are down or behind: "
                f"{', '.join(sorted(failed))}. Start or remove them first. To remove {server} anyway, which stops "
                "all writes, add -force"
            ) from None
        core.require_leader()

    async def remove(self, server: str, timeout_s: float = 10.0, *, force: bool = False) -> None:
        """Remove a server, which may be this one, and wait for the change to commit.

        Unless forced, the remaining servers must have a quorum.
        Raises MembershipRefused, NotLeader, UnknownOutcome, NoQuorum.
        """
        core = self._running_core()
        await self._wait_committed(core, timeout_s)
        if core.members.get(server) is None:
            return
        if not force:
            await self.require_quorum_without(server)
            await self._wait_committed(core, timeout_s)
        await self._propose(lambda core, done: core.change_members(lambda all: all.without(server), done), timeout_s)

    async def _wait_committed(self, core: RaftCore, timeout_s: float) -> None:
        """Wait until earlier changes are committed, since another leader could still undo them.

        Raises NotLeader, NoQuorum.
        """
        await self._conditions.until(lambda: core.membership_committed or not core.is_leader, timeout_s)
        if not core.is_leader:
            raise NotLeader(core.leader)

    async def hand_over(self, timeout_s: float) -> None:
        """Like `transfer_leadership`, before a stop. All servers may be stopping, so it waits for no reconnection,
        and ends once the last other voter is gone.
        """
        core = self._running_core()
        core.require_leader()

        def is_alone() -> bool:
            if core.is_leader:
                self._successors = core.successors()
            return not self._successors

        if not is_alone():
            transfer = asyncio.ensure_future(self.transfer_leadership(timeout_s=timeout_s))
            alone = asyncio.ensure_future(self._conditions.until(is_alone, 2 * timeout_s))
            try:
                await asyncio.wait((transfer, alone), return_when=asyncio.FIRST_COMPLETED)
                if transfer.done():
                    return transfer.result()
            finally:
                transfer.cancel()
                alone.cancel()
                await asyncio.gather(transfer, alone, return_exceptions=True)
        raise TransferFailed("no other voter is connected")

    def peer_lost(self, peer: str) -> None:
        """Record that the connection to a peer broke. A server that has stepped down no longer tracks that."""
        if peer in self._successors:
            self._successors.remove(peer)
            self._conditions.check()

    async def transfer_leadership(self, target: str | None = None, timeout_s: float = 5.0) -> None:
        """Transfer leadership to `target`, or to the most up-to-date voter, and wait for the new leader.

        Raises NotLeader, TransferFailed.
        """
        core = self._running_core()
        deadline = self._clock() + timeout_s
        result: asyncio.Future[TransferFailed | None] = asyncio.get_running_loop().create_future()

        def done(error: TransferFailed | None) -> None:
            if not result.done():
                result.set_result(error)

        core.transfer(target, done)
        self._wake()
        try:
            async with asyncio.timeout(timeout_s):
                error = await result
        except TimeoutError:
            raise TransferFailed(
                f"the leadership transfer did not finish within {timeout_s:g} s: try again"
            ) from None
        if error is not None:
            raise error
        # This server no longer leads, but the candidate may still lose the election, even to this server.
        try:
            leader = await self.wait_leader(max(0.0, deadline - self._clock()))
        except NoQuorum:
            raise TransferFailed(f"no server took over within {timeout_s:g} s: see `lictor status`") from None
        if leader == core.id:
            raise TransferFailed(
                "the target server did not win the election, and this one is the leader again: try again"
            )
