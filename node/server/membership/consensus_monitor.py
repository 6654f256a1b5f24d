"""Measures on the leader for how long commits and followers have been stalled or disconnected, and what is slow.

The size of a lag does not show that: a busy follower is always some entries behind, and a stuck one in an idle
cluster may lack only one.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable

import msgspec

from node.backend.protocol.consensus_rpcs import (
    SLOW_AFTER_S,
    BlockedPath,
    Consensus,
    GetConsensus,
    GetSyncTime,
    GetUnreachable,
    LaggingServer,
    ServerState,
    SlowServer,
)
from node.backend.protocol.declarations import OperatorRpc
from node.errors import NodeError
from node.observability.consul_metrics import FOLLOWER_CONTACT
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
ROUND_TRIP_SAMPLES = 4
"""A link is slow if this many samples in a row are. A single stall of either end spoils fewer."""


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
        self._round_trips_s: deque[dict[str, float]] = deque([{}] * ROUND_TRIP_SAMPLES, ROUND_TRIP_SAMPLES)

    async def run(self) -> None:
        """Take samples while this server leads. Runs forever."""
        for _ in rounds():
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            round_trips_s = {}
            if self._replica.is_leader:
                status = self._replica.status()
                self._sample(status, asyncio.get_running_loop().time())
                _record_follower_contact(status)
                round_trips_s = _round_trips_s(status)
            self._round_trips_s.append(round_trips_s)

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

    def own_state(self) -> ServerState:
        """Return this server's reply to a probe."""
        replica = self._replica
        if replica.leader is not None:
            return ServerState.HAS_LEADER
        if not replica.started:
            return ServerState.NO_DATA
        if not any(member.id == replica.id and member.voter for member in replica.current_members()):
            return ServerState.UP
        return ServerState.SLOW_DISK if replica.syncs.recent_sync_s() > SLOW_AFTER_S else ServerState.ELECTING

    async def sync_time(self, request: GetSyncTime) -> float:
        """Handle `GetSyncTime`."""
        return self._replica.syncs.recent_sync_s()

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
        blocked, sync_s = await asyncio.gather(self._blocked_paths(status, names, now), self._sync_times(status))
        round_trip_s = {
            server: min(sample.get(server, 0.0) for sample in self._round_trips_s) for server in status.round_trip_s
        }
        return Consensus(
            leader=names.get(status.id, status.id),
            uncommitted_seconds=now - self._commit.since,
            waiting_for=tuple(waiting_for),
            lagging=tuple(lagging),
            strays=self._directory.strays(),
            blocked=blocked,
            slow_disks=_slow_servers(sync_s, names),
            slow_links=_slow_servers(round_trip_s, names),
            repairs=tuple(
                msgspec.structs.replace(repair, node=names.get(repair.node, repair.node))
                for repair in recent_repairs(self._replica.machine.store, time.time())
            ),
        )

    async def _blocked_paths(self, status: RaftStatus, names: dict[str, str], now: float) -> tuple[BlockedPath, ...]:
        """Ask the followers which others they cannot reach. Raft uses those paths only in an election."""
        steady = {server for server, since in self._responding_since.items() if now - since > BLOCKED_AFTER_S}
        followers = [member for member in status.members if member.id in steady and member.id != status.id]
        reports = await asyncio.gather(*(self._ask(member, GetUnreachable(), {}) for member in followers))
        return tuple(
            BlockedPath(names[follower.id], names[peer.id], peer.address)
            for follower, unreachable_s in zip(followers, reports, strict=True)
            for peer in followers
            if unreachable_s.get(peer.id, 0.0) > BLOCKED_AFTER_S
        )

    async def _sync_times(self, status: RaftStatus) -> dict[str, float]:
        followers = [member for member in status.members if member.id != status.id]
        replies = await asyncio.gather(*(self._ask(member, GetSyncTime(), 0.0) for member in followers))
        sync_s = {member.id: reply for member, reply in zip(followers, replies, strict=True)}
        return sync_s | {status.id: self._replica.syncs.recent_sync_s()}

    async def _ask[A](self, server: Member, rpc: OperatorRpc[A], default: A) -> A:
        connection = self._peers.cached(server.id, server.address)
        if connection is None or self._peers.is_silent(server.id, server.address, QUERY_TIMEOUT_S):
            return default
        try:
            return await call_server(connection, rpc, QUERY_TIMEOUT_S)
        except NodeError:  # it is busy, or its release lacks the RPC
            return default


def _record_follower_contact(status: RaftStatus) -> None:
    """Update Consul's metric. As there, only the voters count, because the leader depends on them."""
    for member in status.members:
        if member.voter and member.id in status.last_contact_s:
            FOLLOWER_CONTACT.observe(status.last_contact_s[member.id])


def _round_trips_s(status: RaftStatus) -> dict[str, float]:
    """Return the round trip times of the followers that are responding."""
    return {
        server: seconds
        for server, seconds in status.round_trip_s.items()
        if status.last_contact_s[server] < SAMPLE_INTERVAL_S
    }


def _slow_servers(seconds: dict[str, float], names: dict[str, str]) -> tuple[SlowServer, ...]:
    slow = sorted(server for server in seconds if seconds[server] > SLOW_AFTER_S)
    return tuple(SlowServer(names.get(server, server), seconds[server]) for server in slow)


def _stored_index(status: RaftStatus, server: str) -> int:
    """Return the index up to which a server has the leader's log on its disk."""
    if server == status.id:
        return status.durable_index
    return status.last_index - status.lag.get(server, 0)
