"""Measures on the leader for how long commits and followers have been stalled or disconnected.

The size of a lag does not show that: a busy follower is always some entries behind, and a stuck one in an idle
cluster may lack only one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import msgspec

from node.backend.protocol.consensus_rpcs import BlockedPath, Consensus, GetConsensus, GetUnreachable, LaggingServer
from node.errors import NodeError
from node.server.backend.peers import PeerConnections, call_server
from node.server.membership.directory import ServerDirectory
from node.server.membership.repair_admission import recent_repairs
from proxy.net.jobs import rounds
from raftstate.raft.membership import Member
from raftstate.replica.replica import Replica
from raftstate.replica.types import RaftStatus

SAMPLE_INTERVAL_S = 1.0
STALLED_AFTER_S = 10.0
BLOCKED_AFTER_S = 30.0
QUERY_TIMEOUT_S = 0.3
DOWN_AFTER_S = 8.0
"""A server that is silent for longer is down, and not behind. One whose link keeps breaking is silent for less."""


class Stall(msgspec.Struct):
    """Measures for how long one index has stayed below an earlier value of another. Pure."""

    target: int = 0
    since: float = 0.0

    def sample(self, reached: int, goal: int, now: float) -> None:
        """Record both indexes."""
        if reached >= self.target:
            self.target = goal
            self.since = now


class ConsensusMonitor:
    """Handles `GetConsensus`."""

    def __init__(
        self,
        replica: Replica,
        directory: ServerDirectory,
        peers: PeerConnections,
        names: Callable[[], dict[str, str]],
    ) -> None:
        """``names`` returns the servers' node names by Raft ID."""
        self._replica = replica
        self._directory = directory
        self._peers = peers
        self._names = names
        self._term = 0
        self._commit = Stall()
        self._servers: dict[str, Stall] = {}
        self._responding_since: dict[str, float] = {}

    async def run(self) -> None:
        """Take samples while this server leads. Runs forever."""
        for _ in rounds():
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            if self._replica.is_leader:
                self._sample(self._replica.status(), asyncio.get_running_loop().time())

    def _sample(self, status: RaftStatus, now: float) -> None:
        if status.term != self._term:
            self._term = status.term
            self._commit = Stall()
            self._servers = {}
            self._responding_since = {}
        self._commit.sample(status.commit_index, status.last_index, now)
        responding = [item.id for item in status.members if status.last_contact_s.get(item.id, 0) < DOWN_AFTER_S]
        self._servers = {server: self._servers.get(server, Stall()) for server in responding}
        self._responding_since = {server: self._responding_since.get(server, now) for server in responding}
        for server, stall in self._servers.items():
            stall.sample(_stored_index(status, server), status.commit_index, now)

    def stalled(self) -> set[str]:
        """Return the servers that respond, but have long lacked a committed entry. Call it on the leader."""
        now = asyncio.get_running_loop().time()
        self._sample(self._replica.status(), now)
        return {server for server, stall in self._servers.items() if now - stall.since > STALLED_AFTER_S}

    async def report(self, request: GetConsensus) -> Consensus:
        """Return the leader's view."""
        status = self._replica.status()
        names = self._names()
        stalled = self.stalled()
        now = asyncio.get_running_loop().time()
        waiting_for = [
            names[member.id]
            for member in status.members
            if member.voter and _stored_index(status, member.id) < self._commit.target
        ]
        lagging = [
            LaggingServer(names[server], status.commit_index - _stored_index(status, server), now - stall.since)
            for server, stall in self._servers.items()
            if server in stalled
        ]
        return Consensus(
            leader=names.get(status.id, status.id),
            uncommitted_seconds=now - self._commit.since,
            waiting_for=tuple(waiting_for),
            lagging=tuple(lagging),
            strays=self._directory.strays(),
            blocked=await self._blocked_paths(status, names, now),
            repairs=tuple(
                msgspec.structs.replace(repair, node=names.get(repair.node, repair.node))
                for repair in recent_repairs(self._replica.machine.store, time.time())
            ),
        )

    async def _blocked_paths(self, status: RaftStatus, names: dict[str, str], now: float) -> tuple[BlockedPath, ...]:
        """Ask the followers which others they cannot reach. Raft uses those paths only in an election."""
        steady = {server for server, since in self._responding_since.items() if now - since > BLOCKED_AFTER_S}
        followers = [member for member in status.members if member.id in steady and member.id != status.id]
        reports = await asyncio.gather(*map(self._unreachable_from, followers))
        return tuple(
            BlockedPath(names[follower.id], names[peer.id], peer.address)
            for follower, unreachable_s in zip(followers, reports, strict=True)
            for peer in followers
            if unreachable_s.get(peer.id, 0.0) > BLOCKED_AFTER_S
        )

    async def _unreachable_from(self, server: Member) -> dict[str, float]:
        connection = self._peers.cached(server.id, server.address)
        if connection is None:
            return {}
        try:
            return await call_server(connection, GetUnreachable(), QUERY_TIMEOUT_S)
        except NodeError:  # it is busy, or runs a release up to 0.6.0
            return {}


def _stored_index(status: RaftStatus, server: str) -> int:
    """Return the index up to which a server has the leader's log on its disk."""
    if server == status.id:
        return status.durable_index
    return status.last_index - status.lag.get(server, 0)
