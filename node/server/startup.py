"""Starts Raft on a server: immediately if it has cluster state, otherwise by bootstrapping, joining or rejoining."""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable

import msgspec

from node.config.settings import ClusterConfig, NodeConfig
from node.errors import NodeError, Unsupported
from node.protocol.operator_rpcs import GetRaftStatus
from node.protocol.wire import OPERATOR, OperatorRequest, decode, encode
from node.server.bootstrap import (
    BOOTSTRAPPED,
    EMPTY,
    JOINING,
    MEMBER,
    BootstrapStatus,
    GetBootstrapStatus,
    Step,
    decide,
)
from node.server.joining import join_if_unknown, leave_before_rejoin, wait_until_voter
from node.server.peers import PeerConnections
from node.server.rejoin import JOIN, LEAVE, Marker, RejoinMarker
from raftstate.errors import RaftError
from raftstate.raft.membership import Member, Members, decode_members
from raftstate.raft.pysyncobj_adapter import CLUSTER_ID, MEMBERS
from raftstate.replica.replica import Replica
from raftstate.storage.journal import Journal
from raftstate.storage.snapshots import SnapshotStore

log = logging.getLogger("lictor.server")

QUERY_TIMEOUT_S = 2.0
FAST_POLL_INTERVAL_S, SLOW_POLL_INTERVAL_S = 0.05, 0.5
"""The status polling interval during the first seconds, and afterwards."""
FAST_POLL_PERIOD_S = 5.0
LOG_AFTER_S, LOG_INTERVAL_S = 2.0, 30.0
"""For a waiting server: the delay before the reason is logged, and the interval between repeats."""
OTHERS_WAIT_S = 3.0
"""Servers with ``join = true`` may have cluster state too; the initial servers wait this long for them."""


class RaftStartup:
    """Starts one server's replica.

    `start` starts it if the disk has cluster state. `complete` does the rest in the background.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node: NodeConfig,
        replica: Replica,
        peers: PeerConnections,
        *,
        marker: RejoinMarker,
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self._node, self._replica, self._peers, self._marker = node, replica, peers, marker
        self._on_failure = on_failure
        self._others = [server for server in config.servers() if server.name != node.name]
        self._initial_servers = [server for server in config.servers() if not server.join]
        self._status = BootstrapStatus(JOINING)

    async def start(self, marker: Marker | None, journal: Journal, snapshots: SnapshotStore) -> None:
        """Start raft if the disk has cluster state, or if this is the only server. Raises RaftError."""
        if marker is not None and marker.stage == LEAVE:
            self._replica.wait_reason = "it has lost its raft data and is waiting to rejoin"
            return
        initial_entries = bootstrap_entries(journal)
        if initial_entries is not None:
            self._set_status(BOOTSTRAPPED, *initial_entries)
        elif predates_elections(journal) and await asyncio.to_thread(snapshots.latest) is None:
            journal.clear()
            self._set_status(EMPTY)
            if not self._others:
                await self._bootstrap()
        else:
            await self._replica.start()
            return
        if not self._others:
            await self._replica.start()

    async def complete(self) -> None:
        """Return once this server takes part in raft and has heard from a leader."""
        try:
            if not self._replica.started:
                await self._bootstrap_or_join()
        except (OSError, RaftError) as error:
            self._on_failure(error)
            return
        await join_if_unknown(self._node, self._others, self._replica, self._peers)

    async def bootstrap_status(self, _: GetBootstrapStatus) -> BootstrapStatus:
        """Return this server's bootstrap status."""
        if not self._replica.started:
            return self._status
        status = self._replica.status()
        stage = MEMBER if status.members else JOINING
        return BootstrapStatus(stage, status.cluster_id, status.members, self._status.initial_servers)

    # -- a disk without cluster state ------------------------------------------------------------------------------

    async def _bootstrap_or_join(self) -> None:
        loop = asyncio.get_running_loop()
        started_at, logged_at, logged_reason = loop.time(), 0.0, ""
        while self._status.stage in (EMPTY, BOOTSTRAPPED):
            step = await self._next_step(loop.time() - started_at)
            self._replica.wait_reason = step.reason
            if step.action == "wait":
                now = loop.time()
                if now - started_at > LOG_AFTER_S and (
                    step.reason != logged_reason or now - logged_at > LOG_INTERVAL_S
                ):
                    log.warning("server: %s is waiting: %s", self._node.name, step.reason)
                    logged_reason, logged_at = step.reason, now
                await asyncio.sleep(
                    FAST_POLL_INTERVAL_S if now - started_at < FAST_POLL_PERIOD_S else SLOW_POLL_INTERVAL_S
                )
            elif step.action == "start":
                await self._replica.start()
                return
            elif step.action in ("rejoin", "join"):
                log.warning(
                    "server: the disk of %s has no raft data, and %s: joining as a non-voter until it has caught up",
                    self._node.name,
                    step.reason,
                )
                await asyncio.to_thread(self._marker.write, Marker(LEAVE if step.action == "rejoin" else JOIN))
                self._status = BootstrapStatus(JOINING)
        await self._join_cluster()

    async def _next_step(self, waited_s: float) -> Step:
        responses, failures = await self._query_statuses()
        initial_servers = frozenset(server.name for server in self._initial_servers)
        step = decide(self._node.name, self._status, responses, failures, initial_servers)
        if step.action == "bootstrap":
            unreachable = sorted(failures.keys() - initial_servers)
            if unreachable and waited_s < OTHERS_WAIT_S:
                return Step("wait", f"{', '.join(unreachable)} may have cluster state and does not respond")
            await self._bootstrap()
        elif step.action == "adopt":
            await self._adopt(responses[step.source])
        return step

    async def _query_statuses(self) -> tuple[dict[str, BootstrapStatus], dict[str, str]]:
        """Return the other servers' bootstrap status, and the errors from those that did not respond."""
        replies = await asyncio.gather(*map(self._query_status, self._others), return_exceptions=True)
        responses: dict[str, BootstrapStatus] = {}
        failures: dict[str, str] = {}
        for server, reply in zip(self._others, replies, strict=True):
            if isinstance(reply, BootstrapStatus):
                responses[server.name] = reply
            elif isinstance(reply, NodeError):
                failures[server.name] = str(reply)
            else:
                raise reply
        return responses, failures

    async def _query_status(self, server: NodeConfig) -> BootstrapStatus:
        connection = await self._peers.get(server.name, server.rpc_endpoint)
        try:
            return decode(
                await connection.call(
                    OPERATOR, encode(OperatorRequest(GetBootstrapStatus.spec.name)), QUERY_TIMEOUT_S
                ),
                BootstrapStatus,
            )
        except Unsupported:
            # Version 0.1.0 does not know this RPC. Such a server always has cluster state.
            body = await connection.call(OPERATOR, encode(OperatorRequest(GetRaftStatus.spec.name)), QUERY_TIMEOUT_S)
            rows = msgspec.msgpack.decode(body)["members"]
            return BootstrapStatus(
                MEMBER, members=tuple(Member(row["id"], row["address"], row["voter"]) for row in rows)
            )

    async def _bootstrap(self) -> None:
        members = Members.of(Member(server.name, server.rpc_endpoint) for server in self._initial_servers)
        cluster_id = str(uuid.uuid4())
        await self._replica.bootstrap(members, cluster_id)
        self._set_status(BOOTSTRAPPED, members, cluster_id)
        log.info("server: bootstrapped the cluster %s with %s", cluster_id, ", ".join(members.voters))

    async def _adopt(self, source: BootstrapStatus) -> None:
        members = Members.of(source.members)
        await self._replica.bootstrap(members, source.cluster_id)
        self._set_status(BOOTSTRAPPED, members, source.cluster_id)

    async def _join_cluster(self) -> None:
        """Join the cluster. If this server may have voted there, ask to be removed first."""
        marker = await asyncio.to_thread(self._marker.read)
        if marker is not None and marker.stage == LEAVE:
            await leave_before_rejoin(self._node, self._others, self._peers)
            await asyncio.to_thread(self._marker.mark_removed)
        await self._replica.start()
        # The leader does not contact a server that is not a member.
        await join_if_unknown(self._node, self._others, self._replica, self._peers, leader_wait_s=0.0)
        await wait_until_voter(self._node, self._others, self._replica, self._peers)
        log.warning("server: %s has caught up with the cluster and is now a voter", self._node.name)

    def _set_status(self, stage: str, members: Members | None = None, cluster_id: str = "") -> None:
        initial_servers = tuple(sorted(server.name for server in self._initial_servers))
        self._status = BootstrapStatus(stage, cluster_id, members.all if members else (), initial_servers)


def predates_elections(journal: Journal) -> bool:
    """Whether a log predates any election: it is empty, or a crash left only some of the initial entries."""
    return not journal.getCurrentTerm() and not journal.first_index


def bootstrap_entries(journal: Journal) -> tuple[Members, str] | None:
    """Return the members and ID of a new cluster, if the log has only its initial entries (no election yet)."""
    if journal.getCurrentTerm() or journal.last_index != 2 or journal.first_index:
        return None
    (members, _, _), (cluster_id, _, _) = journal[1:]
    if members[:1] != MEMBERS or cluster_id[:1] != CLUSTER_ID:
        return None
    return decode_members(members[1:]), cluster_id[1:].decode()
