"""The second layer of a server: its Raft replica, and its connections to the other servers."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from node.backend.rpc.simulated_partitions import FaultFilter
from node.config.settings import SERVER, ClusterConfig, NodeConfig
from node.errors import OlderRelease, PkiError
from node.security.tls.contexts import (
    ALPN_PEER,
    ALPN_RPC,
    NOTICE_PROTOCOLS,
    Peer,
    client_context,
    offer_protocols,
    peer_of,
)
from node.server.backend.peers import PeerConnections
from node.server.membership.clock_check import ServerClocks
from node.server.membership.consensus_monitor import ConsensusMonitor
from node.server.membership.directory import ServerDirectory
from node.server.membership.discovery import Discovery
from node.server.membership.indirect_probes import IndirectProbes
from node.server.membership.joining import Joining
from node.server.membership.known_nodes import KnownNodes
from node.server.membership.raft_names import with_raft_ids
from node.server.membership.startup import RaftStartup, lone_restart_wait_s
from node.server.rpc.server_calls import ServerCalls
from node.server.storage import ServerStorage
from raftstate.errors import RolledBack
from raftstate.model.levels import RAFT_PROTOCOLS, negotiated_level
from raftstate.raft.config import RaftConfig
from raftstate.raft.membership import Member, Members
from raftstate.replica.replica import Replica
from raftstate.replica.watch import Watches
from raftstate.state.machine import StateMachine
from raftstate.transport.link import Receiver
from raftstate.transport.notice_link import ALPN_NOTICES
from raftstate.transport.peers import TlsPeerTransport


class ServerConsensus:
    """Raft on a server's storage."""

    def __init__(
        self,
        node: NodeConfig,
        storage: ServerStorage,
        machine: StateMachine,
        *,
        timeout_multiplier: Callable[[], float],
        rejection_reason: Callable[[str, int], str],
        on_cluster_id: Callable[[], None],
        on_failure: Callable[[BaseException], None],
        data_dir_locked_at: float | None,
    ) -> None:
        """``rejection_reason`` returns why a server that supports only some feature level may not take part."""
        config = storage.cluster
        files = storage.files
        id = storage.member.name
        self._node = node
        self._storage = storage
        self._rejection_reason = rejection_reason
        self.cluster_id_callbacks = [on_cluster_id]
        self._on_failure = on_failure
        self.faults = FaultFilter(enabled=config.fault_injection)
        self.transport = self._make_transport()
        self.replica = Replica(
            id,
            journal=storage.journal,
            snapshots=storage.snapshots,
            machine=machine,
            watches=Watches(),
            peers=self.transport,
            bootstrap=Members(),
            config=_raft_config(config, node),
            data_dir_locked_at=data_dir_locked_at,
            recovery=storage.recovery,
            on_failure=self._replica_failed,
        )
        self.replica.timeout_multiplier = timeout_multiplier
        self.replica.announcements.on_cluster_id = self._use_cluster_id
        own = Member(id, storage.member.rpc_endpoint)
        self.directory = ServerDirectory(own, self.replica, storage.remembered, _servers_in(config))
        self.peers = PeerConnections(
            client_context(files, id, ALPN_RPC),
            config.datacenter,
            addresses_of=self.directory.addresses_of,
            blocked=self.faults.blocks,
        )
        self.clocks = ServerClocks(self.replica, self.peers)
        # This server may lead when an absent one returns, whose audit log would have a gap after a snapshot.
        self.replica.postpone_idle_snapshot_while(lambda: bool(self.transport.unreachable(0.0)))
        self.nodes = KnownNodes(self.replica, config.liveness)
        self.joining = Joining(self.directory, self.replica, self.peers)
        self.discovery = Discovery(
            self.directory,
            self.replica,
            client_context(files, id, ALPN_RPC, ALPN_PEER),
            config.datacenter,
            own_status=lambda: self.startup.status(),  # noqa: PLW0108 - the two need each other
            blocked=self.faults.blocks,
        )
        self.startup: RaftStartup = RaftStartup(
            config,
            self.replica,
            self.directory,
            self.discovery,
            self.joining,
            marker=storage.rejoin,
            callers=lambda: self.transport.callers,
            on_failure=on_failure,
        )
        self.monitor = ConsensusMonitor(self.replica, self.directory, self.peers, self.nodes.server_names)
        self.probes = IndirectProbes(self.replica, self.discovery, self.peers)
        self.server_calls = ServerCalls()

    async def start(self, started: AsyncExitStack) -> None:
        """Start Raft. Closing ``started`` stops the replica, but leaves its connections to `close`."""
        await self.transport.start()
        started.push_async_callback(self.discovery.save_members)
        started.push_async_callback(self.replica.stop)
        await self.startup.start(self._storage.marker, self._storage.journal, self._storage.snapshots)

    async def close(self) -> None:
        """Close the connections to the other servers."""
        try:
            await self.transport.stop()
        finally:
            await self.peers.close()

    def reload(self, config: ClusterConfig) -> None:
        """Apply a changed list of servers."""
        cluster = with_raft_ids(config, self._node, self.replica.id, self.directory.members())
        self.directory.configured = _servers_in(cluster)

    def use_renewed_certificate(self) -> None:
        """Use the renewed certificate for new connections."""
        context = partial(client_context, self._storage.files, self.replica.id)
        self.transport.context = context(*RAFT_PROTOCOLS)
        self.transport.notice_context = context(*NOTICE_PROTOCOLS)
        self.peers.set_context(context(ALPN_RPC))
        self.discovery.context = context(ALPN_RPC, ALPN_PEER)
        self._use_cluster_id(self.replica.cluster_id)

    def cluster_id(self) -> str:
        """Return the ID that peers must have. After a forced recovery, it is known before the state is loaded."""
        recovery = self._storage.recovery
        return self.replica.cluster_id or (recovery.cluster_id if recovery is not None else "")

    def has_caught_up(self) -> bool:
        """Whether this server knows a leader and has applied all that it knows to be committed."""
        if not self.replica.started or self.replica.leader is None:
            return False
        status = self.replica.status()
        return status.applied_index >= status.commit_index

    async def responds_to_others(self, server: str) -> bool:
        """Whether another server reaches one that this server does not."""
        if responds := await self.probes.responds_to_others(server):
            self.server_calls.record(server, asyncio.get_running_loop().time())
        return responds

    def accept(self, peer: Peer, protocol: str) -> Receiver:
        """Accept another server's Raft connection. Raises OlderRelease."""
        if protocol != ALPN_NOTICES and (reason := self._rejection(peer.node, protocol)):
            raise OlderRelease(reason)
        return self.transport.incoming(peer.node, protocol)

    def _use_cluster_id(self, cluster_id: str) -> None:
        """Start using the cluster ID, so that this server and those of other clusters reject each other."""
        self.peers.set_cluster_id(cluster_id)
        offer_protocols(self.transport.context, RAFT_PROTOCOLS, cluster_id)
        assert self.transport.notice_context is not None
        offer_protocols(self.transport.notice_context, NOTICE_PROTOCOLS, cluster_id)
        for callback in self.cluster_id_callbacks:
            callback()

    def _replica_failed(self, error: BaseException) -> None:
        try:
            if isinstance(error, RolledBack):
                self._storage.rejoin.schedule()
        finally:
            self._on_failure(error)

    # -- the transport and its callbacks ---------------------------------------------------------------------------

    def _make_transport(self) -> TlsPeerTransport:
        storage = self._storage
        id = storage.member.name
        transport = TlsPeerTransport(
            id,
            client_context(storage.files, id, *RAFT_PROTOCOLS),
            peer_name=self._server_name,
            on_frame=self._deliver,
            on_part=self._deliver_part,
            on_read=self._delivered,
            on_connected=self._peer_lost,  # messages sent before the link was up are lost too
            on_disconnected=self._peer_lost,
            rejection_reason=self._rejection,
            fault_filter=self.faults.blocks if storage.cluster.fault_injection else None,
            addresses_of=lambda peer: self.directory.addresses_of(peer),  # noqa: PLW0108 - it needs the replica
        )
        transport.notice_context = client_context(storage.files, id, *NOTICE_PROTOCOLS)
        return transport

    def _rejection(self, peer: str, protocol: str) -> str:
        return self._rejection_reason(peer, negotiated_level(protocol))

    def _server_name(self, ssl_object: Any) -> str | None:
        try:
            peer = peer_of(ssl_object, self._storage.cluster.datacenter)
        except PkiError:
            return None
        return peer.node if peer.role == SERVER else None

    def _deliver(self, peer: str, frame: bytes) -> None:
        self.replica.deliver(peer, frame)

    def _deliver_part(self, peer: str) -> None:
        self.replica.deliver_part(peer)

    def _delivered(self) -> None:
        self.replica.delivered()

    def _peer_lost(self, peer: str) -> None:
        self.replica.peer_lost(peer)


def _raft_config(config: ClusterConfig, node: NodeConfig) -> RaftConfig:
    return RaftConfig(
        heartbeat_s=config.raft.heartbeat_s,
        election_timeout_min_s=config.raft.election_timeout_min_s,
        election_timeout_max_s=config.raft.election_timeout_max_s,
        lone_restart_wait_s=lone_restart_wait_s(node),
        command_bytes_max=config.limits.command_bytes_max,
    )


def _servers_in(config: ClusterConfig) -> tuple[Member, ...]:
    return tuple(Member(server.name, server.rpc_endpoint) for server in config.servers())
