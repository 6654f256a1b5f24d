"""Joining: a server that is not a member asks the other servers to add it.

This applies to a new server in a running cluster, and to one that was removed while it was down or unreachable. A
server that lost its Raft data asks to be removed first (`node.server.membership.rejoin`).
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterable

from node.backend.protocol.consensus_rpcs import GiveUpVote
from node.backend.protocol.operator_rpcs import AddPeer, GetRaftConfiguration, GetRaftStatus, WasRemovedAsDead
from node.backend.rpc.client import ClientConnection
from node.errors import NodeError, Refused
from node.server.backend.peers import PeerConnections, call_server
from node.server.membership.bootstrap import MEMBER
from node.server.membership.directory import ServerDirectory
from node.server.membership.discovery import Survey
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.reason_codes import DUPLICATE_SERVER, MAYBE_A_COPY
from raftstate.raft.membership import CommittedMembers, Member, Members
from raftstate.replica.replica import Replica

log = logging.getLogger("lictor.server")

LEADER_WAIT_S = 3.0
"""A member hears from the leader within this time, if there is one."""
QUERY_TIMEOUT_S = 5.0
ADD_TIMEOUT_S = 60.0
REMOVE_TIMEOUT_S = 8.0
VOTE_WAIT_S = 10.0
RETRY_INTERVAL_S = 1.0
STUCK_AFTER_S = 5.0
LOG_INTERVAL_S = 60.0
"""For a server that cannot rejoin: the delay before the first warning, and the interval between warnings."""


class Joining:
    """One server's requests to become a member."""

    def __init__(self, directory: ServerDirectory, replica: Replica, peers: PeerConnections) -> None:
        self._own = directory.own
        self._directory = directory
        self._replica = replica
        self._peers = peers

    async def give_up_vote(
        self, check: Callable[[], None], survey: Callable[[], Awaitable[Survey]], *, has_set_aside: bool
    ) -> CommittedMembers | None:
        """Return a committed membership in which this server has no vote; until then it must not take part in Raft.

        Retries while a server with the cluster's state responds to the ``survey``, and returns None once none does.
        Raises the errors of ``check``, and Refused if another running server has this one's ID.
        """
        own = self._own
        request = GiveUpVote(own.id, own.address, bool(self._directory.remembered.members), has_set_aside)
        loop = asyncio.get_running_loop()
        stuck_at = loop.time() + STUCK_AFTER_S
        log_at = stuck_at
        while True:
            failures: dict[str, NodeError] = {}
            for other in self._possible_members():
                check()
                try:
                    return await self._give_up_vote_at(await self._peers.get(other.id, other.address), request)
                except NodeError as error:
                    if error.reason == DUPLICATE_SERVER:
                        raise
                    failures[other.id] = error
            await asyncio.sleep(RETRY_INTERVAL_S * random.uniform(0.5, 1.5))
            others = await survey()
            if not any(status.stage == MEMBER for status in others.responses.values()):
                return None
            if loop.time() > stuck_at:
                self._replica.wait_reason = _why_not_rejoined(own.id, others, failures)
            if loop.time() > log_at:
                log_at = loop.time() + LOG_INTERVAL_S
                log.warning("server: %s", self._replica.wait_reason)

    def _possible_members(self) -> list[Member]:
        """Return the other servers, except those that have just reported that they have no state."""
        empty = {server for server, status in self._directory.reports().items() if status.stage != MEMBER}
        return [other for other in self._directory.others() if other.id not in empty]

    async def _give_up_vote_at(self, connection: ClientConnection, request: GiveUpVote) -> CommittedMembers:
        listed = (await committed_members(connection)).members.get(self._own.id)
        if listed is None or listed.voter:  # if it is not listed, its removal may still be uncommitted
            await call_server(connection, request, REMOVE_TIMEOUT_S)
        return await committed_members(connection)

    async def join_if_unknown(self, leader_wait_s: float = LEADER_WAIT_S) -> None:
        """Return once this server has heard from a leader.

        Ask to be added if the cluster does not know this server, or knows it at another address. Raises Refused if
        another running server has its ID.
        """
        while True:
            try:
                await self._replica.membership.wait_leader(leader_wait_s)
                return
            except RaftError:
                leader_wait_s = LEADER_WAIT_S
            for other in self._directory.others():
                try:
                    await self._ask_to_be_added(await self._peers.get(other.id, other.address))
                    break
                except NodeError as error:
                    if isinstance(error, Refused) and error.reason == DUPLICATE_SERVER:
                        raise
                    log.info("server: cannot ask %s whether this server is a member: %s", other.id, error)
            else:
                await asyncio.sleep(RETRY_INTERVAL_S * random.uniform(0.5, 1.5))

    async def _ask_to_be_added(self, connection: ClientConnection) -> None:
        own = self._own
        listed = (await committed_members(connection)).members.get(own.id)
        if listed is None:
            reason = "is not a member of the cluster"
        elif listed.address != own.address:
            reason = f"has moved from {listed.address} to {own.address}"
        else:
            return  # the leader will connect to this server
        log.warning("server: %s %s: asking %s to add it", own.id, reason, connection.peer.node)
        await call_server(connection, AddPeer(own.id, own.address), ADD_TIMEOUT_S)

    async def return_after_removal(self) -> None:
        """Ask to be added again whenever autopilot has removed this server during a partition or a pause."""
        for _ in rounds():
            await asyncio.sleep(LEADER_WAIT_S * random.uniform(0.5, 1.5))
            if self._replica.started and self._replica.leader is None:
                await self._return_if_removed()

    async def _return_if_removed(self) -> None:
        for other in self._directory.others():
            try:
                connection = await self._peers.get(other.id, other.address)
                if await call_server(connection, WasRemovedAsDead(self._own.id), QUERY_TIMEOUT_S):
                    await self._ask_to_be_added(connection)
            except NodeError as error:
                log.debug("server: cannot ask %s whether this server was removed: %s", other.id, error)
            else:
                return

    async def become_voter(self) -> None:
        """Ask to be added, and return once this server is a voter. Raises Refused, as `join_if_unknown` does."""
        while True:
            await self.join_if_unknown(leader_wait_s=0.0)
            if await self._replica.membership.wait_until_voter(VOTE_WAIT_S):
                return
            log.info("server: %s is still catching up with the cluster", self._own.id)


def _why_not_rejoined(server: str, others: Survey, failures: dict[str, NodeError]) -> str:
    for error in failures.values():
        if error.reason == MAYBE_A_COPY:
            return str(error)
    if any(status.is_leader for status in others.responses.values()):
        errors = "; ".join(f"{other}: {error}" for other, error in failures.items())
        return f"{server} has no raft data, and the leader has not yet let it rejoin ({errors or 'not asked yet'})"
    states = [
        f"{other} has {'Raft data' if status.stage == MEMBER else 'no Raft data'}"
        for other, status in others.responses.items()
    ]
    states += [f"{other}: {error}" for other, error in others.failures.items()]
    return (
        f"{server} has no raft data and cannot rejoin, because it finds no leader ({'; '.join(sorted(states))}). If "
        "a data disk is not mounted, mount it, and restart that agent. Start the servers that still have their data. "
        "If too few are left for a quorum, stop the one with the newest state and run this on it: lictor operator "
        "raft recover -config FILE -node NAME -peers NAME"
    )


async def query_members(
    servers: Iterable[Member], peers: PeerConnections
) -> tuple[CommittedMembers | None, list[str]]:
    """Return the membership as confirmed by a quorum, and the errors from the servers that failed to report it."""
    failures: list[str] = []
    for server in servers:
        try:
            return await committed_members(await peers.get(server.id, server.address)), failures
        except NodeError as error:
            failures.append(f"{server.id} at {server.address}: {error}")
    return None, failures


async def committed_members(connection: ClientConnection) -> CommittedMembers:
    """Ask one server for the membership as confirmed by a quorum. Raises NodeError."""
    request = GetRaftConfiguration(consistent=True)  # a lease can briefly outlive its quorum
    configuration = await call_server(connection, request, QUERY_TIMEOUT_S)
    status = await call_server(connection, GetRaftStatus(), QUERY_TIMEOUT_S)
    members = Members.of(Member(row["ID"], row["Address"], row["Voter"]) for row in configuration["Servers"])
    return CommittedMembers(status.get("cluster_id", ""), configuration["Index"], members)
