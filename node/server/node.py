"""Assembles a server, in startup order: disk, replica, RPC port, backend, leader duties."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import logging
import random
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from node.access.agent_calls import RpcAuthorizer
from node.acl_tokens import TokenResolver, create_token_resolver, initial_management_token
from node.acme.orders import CertificateOrders
from node.ca.authority import MeshCa
from node.ca.linked_trust import TrustFollower
from node.config import SERVER, ClusterConfig, NodeConfig
from node.errors import NodeError, OlderRelease, PkiError
from node.external.rpcs import GetAssignedChecks, ListExternal, RemoveInstance, ReportResult
from node.federation.local_cluster import LocalCluster
from node.federation.server import Federation
from node.host.data_dir import node_id
from node.mesh.reports import CALLS, HISTORY, PROBE, PROBE_RESULTS, REPORT, ROUTES, SEEN, TAP, TRAFFIC
from node.operator_rpcs import (
    CreateJoinToken,
    ExecuteQuery,
    GetFeatureLevel,
    GetFederation,
    GetRotationStatus,
    JoinWan,
    Login,
    LoginCallback,
    LoginUrl,
    Logout,
    OpenKeys,
    OpenSecrets,
    RaiseFeatureLevel,
    RemoveDatacenter,
    RenewAcmeCertificate,
    RotateNodeCa,
    SealKey,
    ShareLimits,
    WriteAcl,
    WriteBatch,
)
from node.peering.server import PeeringService
from node.peering_rpcs import Establish, GenerateToken, GetPeerLinks, RemovePeering
from node.protocol import CERTIFICATE, LINK_HELLO, LINK_JOIN, OPERATOR, CertificateReply, Heartbeat
from node.replication.links import Links
from node.replication.sealing import Sealing
from node.replication.service import Replication
from node.replication_rpcs import GetLeaderReplicationStatus, GetReplicationStatus, Promote, StartReplication
from node.rpc.listener import JoinEndpoint, LinkEndpoint, Listener
from node.rpc.server import Methods
from node.server.acl_writes import AclWrites
from node.server.agent_reports import REPORT_INTERVAL_S, AgentReports
from node.server.backend import ServerBackend
from node.server.batch_writes import BatchWrites
from node.server.bootstrap import GetBootstrapStatus
from node.server.cluster_metadata import assign_cluster_id, keep_address_current
from node.server.external_checks import ExternalChecks
from node.server.feature_level import FeatureLevel
from node.server.forced_recovery import read_recovery
from node.server.gateway_keys import GatewayKeys
from node.server.key_admission import KeyAdmission
from node.server.key_repair import KeyRepair
from node.server.known_nodes import KnownNodes
from node.server.leader_duties import LeaderDuties
from node.server.leader_route import LeaderRoute
from node.server.leaf_ttl import apply_leaf_ttl
from node.server.limit_shares import SharedLimits
from node.server.logins import Logins
from node.server.mesh_traffic import MeshTraffic
from node.server.node_certificates import NodeCertificates
from node.server.operator_handlers import OperatorHandlers
from node.server.peers import PeerConnections
from node.server.query_failover import QueryExecutor
from node.server.raft_names import local_raft_id, stored_members, with_raft_ids
from node.server.rejoin import RejoinMarker
from node.server.rpc_methods import ServerRpc
from node.server.startup import RaftStartup
from node.server.token_requirement import TokenRequirement
from node.server.token_secrets import TokenSecrets
from node.simulated_partitions import FaultFilter
from node.tasks import Tasks
from node.tls.contexts import (
    ALPN_RPC,
    PEERING_ORIGIN,
    Peer,
    TlsFiles,
    client_context,
    joining_context,
    load_cluster_key,
    offer_protocols,
    peer_of,
    server_context,
)
from node.tls.expiry import read_certificates
from node.tls.node_warnings import NodeWarnings
from node.tls.renewal import CertificateRenewal
from raftstate.errors import RaftError
from raftstate.model.levels import RAFT_PROTOCOLS, negotiated_level
from raftstate.raft.config import RaftConfig
from raftstate.raft.membership import Members, Recovery
from raftstate.replica.replica import Replica
from raftstate.replica.watch import Watches
from raftstate.state.machine import StateMachine
from raftstate.storage.disk import RealDisk
from raftstate.storage.journal import Journal
from raftstate.storage.snapshots import SnapshotStore
from raftstate.transport.link import Receiver
from raftstate.transport.peers import TlsPeerTransport

log = logging.getLogger("lictor.server")

PRECONNECT_INTERVAL_S = 1.0
GC_INTERVAL_S = 1800.0
QUIET_TTLS = 3
"""If no older agent sends a heartbeat for this many ``node_ttl`` periods, all count as upgraded."""


class ServerNode:
    """One server of the cluster. `await start()`, then use `backend`; `await stop()` transfers leadership first."""

    def __init__(
        self,
        config: ClusterConfig,
        node: NodeConfig,
        *,
        on_failure: Callable[[BaseException], None] = lambda error: None,
        data_dir_locked_at: float | None = None,
        shared_key: bytes = b"",
    ) -> None:
        """`data_dir_locked_at`: a `boot_clock` time; see `RaftCore`. `shared_key`: see `NodeCertificates`."""
        self._shared_key = shared_key
        self.config, self.node = config, node
        self._member = node
        """This server's configuration under its Raft ID: the name in its certificate, which survives a rename."""
        self._on_failure, self._data_dir_locked_at = on_failure, data_dir_locked_at
        self.faults = FaultFilter(enabled=config.fault_injection)
        self._tasks = Tasks("server")
        self.tokens_required: TokenRequirement | None = None
        """Set if ACLs are enabled."""
        self.on_assigned_checks: Callable[[str], None] = lambda version: None
        """Called with the version of the external node checks assigned to this host's agent."""
        self._files = TlsFiles(config.tls_dir)
        self._wan_listener: Listener | None = None
        self._listening = self._running = False
        """Whether there is anything to stop, and whether startup has completed."""

    async def start(self) -> None:
        """Start storage, listener and replica. Raises NodeError, RaftError (damaged data), OSError (port in use)."""
        config, node, files = self.config, self.node, self._files
        cluster_key = load_cluster_key(files.cluster_key)
        disk, directory = RealDisk(), node.data_dir / "raft"
        rejoin = RejoinMarker(disk, node.data_dir)
        marker = await asyncio.to_thread(rejoin.resume)
        journal = await asyncio.to_thread(Journal, disk, str(directory / "journal"))
        snapshots = SnapshotStore(disk, str(directory / "snapshots"))
        recovery = await asyncio.to_thread(read_recovery, disk, directory)
        members = await asyncio.to_thread(stored_members, journal, snapshots)
        id = await asyncio.to_thread(local_raft_id, node, members)
        cluster = with_raft_ids(config, node, id, members)
        self._member = member = cluster.node(id)
        servers = {server.name: server.rpc_endpoint for server in cluster.servers() if server.name != id}
        self.transport = self._make_transport(cluster)
        self.replica = self._make_replica(journal, snapshots, recovery)
        self.peers = PeerConnections(
            client_context(files, id, ALPN_RPC),
            config.datacenter,
            configured=servers,
            blocked=self.faults.blocks,
        )
        self.nodes = KnownNodes(self.replica, config.liveness)
        startup = RaftStartup(cluster, member, self.replica, self.peers, marker=rejoin, on_failure=self._on_failure)
        route = LeaderRoute(self.replica, self.peers, unreachable=self.transport.unreachable)
        self.backend = ServerBackend(self.replica, route, node=node.name, datacenter=config.datacenter)
        self.backend.authority = authority = self._make_ca(cluster_key)
        self._trust_follower = TrustFollower(self.replica, self.backend, self.config.datacenter)
        self.backend.handlers = handlers = OperatorHandlers(
            self.replica,
            route,
            authority,
            self.faults,
            health=lambda: self.nodes.health(self.duties.stable_since()),
            autopilot=self.nodes.autopilot_settings,
            names=self.nodes.server_names,
        )
        handlers.add(GetBootstrapStatus, startup.bootstrap_status)
        self.level = self._make_feature_level(handlers)
        self.mesh = self._make_mesh(handlers)
        secrets = TokenSecrets(cluster_key)
        tokens = create_token_resolver(config, self.backend) if config.acl_enabled else None
        access = self._make_access(handlers, secrets, tokens)
        keys = GatewayKeys(lambda: self.nodes.store, secrets)
        self.backend.writes.admission.keys = KeyAdmission(lambda: self.nodes.store, keys)
        handlers.add(SealKey, keys.seal)
        handlers.add(OpenKeys, keys.open)
        handlers.add(ShareLimits, SharedLimits().run, on_leader=True)
        self.duties = LeaderDuties(
            self.backend,
            self.replica,
            authority,
            config.liveness,
            first_token=initial_management_token(config, secrets.seal),
        )
        orders = self._make_acme_orders(secrets, keys)
        handlers.add(RenewAcmeCertificate, orders.renew, on_leader=True)
        self.certificates = self._make_certificates(cluster_key, handlers)
        self.renewal = CertificateRenewal(
            files, id, self._renew, self._use_renewed_certificate, spread_s=config.liveness.node_ttl_s
        )
        self.reports = AgentReports(
            QUIET_TTLS * max(config.liveness.node_ttl_s, REPORT_INTERVAL_S), self.certificates.trust
        )
        self.rpc = ServerRpc(self.backend, handlers, self.duties, self.reports, access)
        self.rpc.methods.add(CERTIFICATE, self.certificates.renew)
        self.external = self._make_external_checks(handlers)
        self.rpc.external = self.external.version
        self.rpc.clock.node = node.name
        self.node_warnings = NodeWarnings(self.renewal, self.rpc.clock)
        local = self._make_local_cluster(cluster_key, tokens)
        self.peering = self._make_peering(handlers, local)
        self.federation = self._make_federation(handlers, local)
        self.replication = self._make_replication(handlers, Sealing(secrets, keys), tokens)
        self.listener = self._make_listener()
        self.rpc.is_overloaded = lambda: self.listener.is_overloaded
        try:
            await self.listener.start(node.bind_address, node.rpc_port)
        except OSError:
            await asyncio.to_thread(journal.close)
            raise
        self._listening = True
        # Until its log has the membership, a joining server accepts the servers in the cluster file.
        self.transport.set_peers(servers)
        await self.transport.start()
        await startup.start(marker, journal, snapshots)
        self.rpc.start()
        self.duties.start()
        self.federation.start()
        self._trust_follower.start()
        self.peering.start()
        await self.peering.port.open(self._join_endpoint())
        await self._open_wan_port()
        for work in (
            self._send_own_heartbeats(await asyncio.to_thread(node_id, node.data_dir)),
            self._keep_peers_connected(),
            self._collect_garbage(),
            apply_leaf_ttl(authority, config.leaf_ttl_s, node.data_dir),
            self._track_rollouts(),
            self.renewal.run(),
            startup.complete(),
            keep_address_current(member, self.replica, handlers),
            assign_cluster_id(self.replica, self.peers),
            self.level.keep_current(self.transport.drop_rejected),
            orders.run(),
            self.replication.run(),
            KeyRepair(lambda: self.nodes.store, self.backend.apply, keys).run(self._has_caught_up),
        ):
            self._tasks.spawn(work)
        self._running = True
        log.info("server: %s is listening for its peers at %s", node.name, node.rpc_endpoint)

    # -- components -----------------------------------------------------------------------------------------------

    def _make_transport(self, cluster: ClusterConfig) -> TlsPeerTransport:
        config, member = self.config, self._member
        return TlsPeerTransport(
            member.name,
            client_context(self._files, member.name, *RAFT_PROTOCOLS),
            peer_name=self._server_name,
            on_frame=self._deliver,
            on_read=self._delivered,
            on_connected=self._peer_lost,  # messages sent before the link was up are lost too
            on_disconnected=self._peer_lost,
            rejection_reason=lambda peer, protocol: self.level.rejection_reason(peer, negotiated_level(protocol)),
            fault_filter=self.faults.blocks if config.fault_injection else None,
            configured={server.name: server.rpc_endpoint for server in cluster.servers()},
        )

    def _make_replica(self, journal: Journal, snapshots: SnapshotStore, recovery: Recovery | None) -> Replica:
        config = self.config
        replica = Replica(
            self._member.name,
            journal=journal,
            snapshots=snapshots,
            machine=StateMachine(),
            watches=Watches(),
            peers=self.transport,
            bootstrap=Members(),
            config=RaftConfig(
                heartbeat_s=config.raft.heartbeat_s,
                election_timeout_min_s=config.raft.election_timeout_min_s,
                election_timeout_max_s=config.raft.election_timeout_max_s,
                command_bytes_max=config.limits.command_bytes_max,
            ),
            data_dir_locked_at=self._data_dir_locked_at,
            recovery=recovery,
            on_failure=self._on_failure,
        )
        replica.announcements.on_cluster_id = self._use_cluster_id
        return replica

    def _make_ca(self, cluster_key: bytes) -> MeshCa:
        return MeshCa(
            datacenter=self.config.datacenter,
            trust_domain=self.config.trust_domain,
            cluster_key=cluster_key,
            leaf_ttl_s=self.config.leaf_ttl_s,
            run_query=self.backend.reads.run_any_query,
            instance_of=lambda host, instance: self.nodes.store.services.rows.get((host, instance)),
            apply=self.backend.apply,
            domains=(self.config.dns_domain, self.config.dns.alt_domain),
        )

    def _is_secondary(self) -> bool:
        return self.replication.local.state.is_secondary

    def _has_caught_up(self) -> bool:
        """Whether this server knows a leader and has applied all that it knows to be committed."""
        if not self.replica.started or self.replica.leader is None:
            return False
        status = self.replica.status()
        return status.applied_index >= status.commit_index

    def _make_feature_level(self, handlers: OperatorHandlers) -> FeatureLevel:
        level = handlers.level = self.backend.writes.level = FeatureLevel(
            self.replica, self.peers, self.backend.apply, self.backend.operator
        )
        handlers.add(GetFeatureLevel, level.supported_level)
        handlers.add(RaiseFeatureLevel, level.reach, on_leader=True)
        return level

    def _make_mesh(self, handlers: OperatorHandlers) -> MeshTraffic:
        mesh = MeshTraffic(self.node.name, self._run_on_server, self.nodes.other_servers, self.nodes.agents)
        handlers.add_raw(REPORT, mesh.report)
        handlers.add_raw(TRAFFIC, mesh.traffic)
        handlers.add_raw(SEEN, mesh.observed_calls)
        handlers.add_raw(CALLS, mesh.record_calls)
        handlers.add_raw(ROUTES, mesh.routes)
        handlers.add_raw(HISTORY, mesh.history)
        handlers.add_raw(TAP, mesh.tap)
        handlers.add_raw(PROBE, mesh.probe)
        handlers.add_raw(PROBE_RESULTS, mesh.probes.record_result)
        return mesh

    def _make_external_checks(self, handlers: OperatorHandlers) -> ExternalChecks:
        external = ExternalChecks(lambda: self.nodes.store, self.backend.apply)
        handlers.add(GetAssignedChecks, external.assigned)
        handlers.add(ReportResult, external.record_result)
        handlers.add(RemoveInstance, external.remove)
        handlers.add(ListExternal, external.list_nodes)
        return external

    def _make_access(
        self, handlers: OperatorHandlers, secrets: TokenSecrets, tokens: TokenResolver | None
    ) -> RpcAuthorizer | None:
        """Add the RPCs for ACL-protected writes. Return the authorizer for agents' calls, if ACLs are enabled."""
        config, apply = self.config, self.backend.apply
        handlers.add(WriteBatch, BatchWrites(apply, tokens, self._query_locally).run)
        self._queries = QueryExecutor(config, self.backend, tokens, secrets)
        handlers.add(ExecuteQuery, self._queries.execute)
        if tokens is None:
            return None
        logins = Logins(self.backend, secrets, config.datacenter, self._is_secondary)
        writes = AclWrites(apply, tokens, secrets, self.node.data_dir, self._query_locally, logins.check)
        handlers.add(WriteAcl, writes.run)
        handlers.add(OpenSecrets, writes.secrets)
        handlers.add(Login, logins.login)
        handlers.add(Logout, logins.logout)
        handlers.add(LoginUrl, logins.url)
        handlers.add(LoginCallback, logins.callback)
        self.tokens_required = TokenRequirement(lambda: self.nodes.store, apply)
        return RpcAuthorizer(
            tokens,
            self._query_locally,
            tokens_required=self.tokens_required.is_required,
            key_list_policy=self.config.acl_key_list_policy,
        )

    def _make_acme_orders(self, secrets: TokenSecrets, keys: GatewayKeys) -> CertificateOrders:
        return CertificateOrders(
            lambda: self.nodes.store,
            lambda: self.duties.leading,
            self.duties.write,
            secrets,
            keys.account_key,
            self.config.acme_proxy,
            self.node.acme_dns_hook,
        )

    def _make_certificates(self, cluster_key: bytes, handlers: OperatorHandlers) -> NodeCertificates:
        certificates = NodeCertificates(
            self.config,
            cluster_key,
            store=lambda: self.nodes.store,
            apply=self.backend.apply,
            alive=self.nodes.is_taken,
            cluster_id=lambda: self.replica.cluster_id,
            shared_key=self._shared_key,
        )
        handlers.add(CreateJoinToken, certificates.create_join_token, on_leader=True)
        handlers.add(RotateNodeCa, certificates.rotate, on_leader=True)
        handlers.add(GetRotationStatus, certificates.status, on_leader=True)
        return certificates

    def _make_listener(self) -> Listener:
        return Listener(
            server_context(self._files, self._member.name),
            self.config.datacenter,
            self.rpc.methods,
            limits=self.config.limits,
            accept_raft=self._accept_raft,
            blocked=self.faults.blocks,
            cluster_id=lambda: self.replica.cluster_id,
            joining=self._join_endpoint(),
            link_endpoint=self._link_endpoint,
        )

    def _link_endpoint(self, origin: str) -> LinkEndpoint:
        return (self.peering if origin.startswith(PEERING_ORIGIN) else self.federation).endpoint(origin)

    def _make_local_cluster(self, cluster_key: bytes, tokens: TokenResolver | None) -> LocalCluster:
        return LocalCluster(
            self.config,
            self.node,
            self.replica,
            self.backend,
            store=lambda: self.nodes.store,
            query_under_lease=self.backend.query_under_lease,
            tokens=tokens,
            methods=self.rpc.methods,
            node_ca=self.certificates.trusted_pem,
            server_names=self.nodes.server_names,
            certificate_hash=lambda: self.certificates.certificate_hash,
            cluster_key=cluster_key,
            shared_key=self._shared_key,
            blocked=self.faults.blocks,
        )

    def _make_peering(self, handlers: OperatorHandlers, local: LocalCluster) -> PeeringService:
        peering = PeeringService(
            local,
            self.certificates.joining,
            lambda: [partial(self.peers.get, *server) for server in self.nodes.other_servers()],
        )
        handlers.add(GenerateToken, peering.generate_token)
        handlers.add(Establish, peering.establish)
        handlers.add(RemovePeering, peering.remove)
        handlers.add(GetPeerLinks, peering.links)
        return peering

    def _make_federation(self, handlers: OperatorHandlers, local: LocalCluster) -> Federation:
        federation = Federation(local, self.certificates.joining, self.peering.connection)
        self.backend.remote, self.backend.remote_peer = federation.backend, federation.peer_backend
        handlers.add(GetFederation, federation.status)
        handlers.add(JoinWan, federation.join)
        handlers.add(RemoveDatacenter, federation.remove)
        return federation

    def _make_replication(
        self, handlers: OperatorHandlers, sealing: Sealing, tokens: TokenResolver | None
    ) -> Replication:
        links = Links(self.federation)
        replication = Replication(self.config, self.backend, links, sealing, tokens, self.duties.write)
        self.backend.writes.forwarder = replication.forwarder
        self.duties.is_secondary = self._is_secondary
        handlers.add(GetReplicationStatus, replication.get_status)
        handlers.add(GetLeaderReplicationStatus, replication.get_leader_status, on_leader=True)
        handlers.add(StartReplication, replication.start, on_leader=True)
        handlers.add(Promote, replication.promote, on_leader=True)
        return replication

    async def _open_wan_port(self) -> None:
        """Accept other datacenters' joins, and nothing else, on the WAN port."""
        if self.node.wan_port:
            joining = self._wan_endpoint()
            listener = Listener(
                self.listener.context, self.config.datacenter, Methods(), limits=self.config.limits, joining=joining
            )
            try:
                await listener.start(self.node.bind_address, self.node.wan_port)
            except OSError as error:
                log.warning("federation: other datacenters must join at %s: %s", self.node.rpc_endpoint, error)
            else:
                self._wan_listener = listener

    def _wan_endpoint(self) -> JoinEndpoint:
        endpoint, methods = self._join_endpoint(), Methods()
        for name in (LINK_HELLO, LINK_JOIN):
            methods.add(name, endpoint.methods.unary[name])
        return JoinEndpoint(endpoint.context, methods)

    # -- shutdown --------------------------------------------------------------------------------------------------

    async def hand_over(self, timeout_s: float) -> None:
        """Transfer leadership to another server if this one is the leader. Requests are still served."""
        if not self._running or self.replica.failure is not None or not self.replica.is_leader:
            return
        try:
            if len(self.replica.members()) < 2:
                return
            await self.replica.membership.transfer_leadership(timeout_s=timeout_s)
        except RaftError as error:
            log.warning("server: stopping without a transfer of leadership: %s", error)

    async def stop(self) -> None:
        """Transfer leadership, then close everything. Also works after a partial start."""
        if not self._listening:
            return
        self._listening = self._running = False
        await self._tasks.close()
        await self._trust_follower.stop()
        await self.peering.stop()
        await self.federation.stop()
        await self._queries.close()
        if self._wan_listener is not None:
            await self._wan_listener.close()
        await self.duties.stop()
        await self.replica.stop()
        await self.mesh.close()
        await self.backend.reads.hub.close()
        await self.rpc.stop()
        await self.listener.close()
        await self.transport.stop()
        await self.peers.close()

    def _use_cluster_id(self, cluster_id: str) -> None:
        """Start using the cluster ID, so that this server and those of other clusters reject each other."""
        self.peers.set_cluster_id(cluster_id)
        offer_protocols(self.transport.context, RAFT_PROTOCOLS, cluster_id)
        self.federation.use_cluster_id()

    # -- transport callbacks ---------------------------------------------------------------------------------------

    def _server_name(self, ssl_object: Any) -> str | None:
        try:
            peer = peer_of(ssl_object, self.config.datacenter)
        except PkiError:
            return None
        return peer.node if peer.role == SERVER else None

    def _accept_raft(self, peer: Peer, protocol: str) -> Receiver:
        if reason := self.level.rejection_reason(peer.node, negotiated_level(protocol)):
            raise OlderRelease(reason)
        return self.transport.incoming(peer.node, protocol)

    def _deliver(self, peer: str, frame: bytes) -> None:
        self.replica.deliver(peer, frame)

    def _delivered(self) -> None:
        self.replica.delivered()

    def _peer_lost(self, peer: str) -> None:
        self.replica.peer_lost(peer)

    # -- certificates ----------------------------------------------------------------------------------------------

    async def _renew(self, csr_pem: str) -> CertificateReply:
        return self.certificates.issue(csr_pem, self._member.name, SERVER)

    def _use_renewed_certificate(self) -> None:
        """Use the renewed certificate for new connections."""
        name = self._member.name
        self.transport.context = client_context(self._files, name, *RAFT_PROTOCOLS)
        self.peers.set_context(client_context(self._files, name, ALPN_RPC))
        self._use_cluster_id(self.replica.cluster_id)
        self.listener.context = server_context(self._files, name)
        self.listener.joining = self._join_endpoint()
        if self._wan_listener is not None:
            self._wan_listener.joining = self._wan_endpoint()
        self.peering.port.use_certificate(self.listener.joining)
        self.federation.use_renewed_certificate()
        self.peering.sync()
        self.certificates.save_key()

    def _join_endpoint(self) -> JoinEndpoint:
        certificate = read_certificates(self._files.cert(self._member.name))[0]
        self.certificates.certificate_hash = hashlib.sha256(certificate).digest()
        return JoinEndpoint(joining_context(self._files, self._member.name), self.certificates.joining)

    async def _track_rollouts(self) -> None:
        """Report the progress of cluster-wide changes; on the leader, complete those that all nodes have applied."""
        reports = self.reports
        while True:
            await asyncio.sleep(REPORT_INTERVAL_S)
            try:
                await self.certificates.share_key()
                self.renewal.announce(self.certificates.trust())
                if self.duties.leading:
                    servers = [member.id for member in self.replica.members()]
                    clusters = [f"datacenter {name}" for name in self.federation.without_node_ca()]
                    clusters += [f"peer {name}" for name in self.peering.without_node_ca()]
                    await self.certificates.advance_rotation(reports.without_trust, servers, self._now(), clusters)
                    if self.tokens_required is not None:
                        await self.tokens_required.update(reports.without_tokens, servers, self._now())
            except (NodeError, RaftError, OSError) as error:
                log.warning("server: %s", error)

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()

    # -- liveness --------------------------------------------------------------------------------------------------

    async def _run_on_server(self, name: str, address: str, request: bytes, timeout_s: float) -> bytes:
        """Run an operator RPC on another server."""
        connection = await self.peers.get(name, address)
        return await connection.call(OPERATOR, request, timeout_s)

    async def _keep_peers_connected(self) -> None:
        """Keep a connection to each server, so that requests need no handshake after a change of leader."""
        while True:
            await self.peers.preconnect(self.nodes.other_servers())
            await asyncio.sleep(PRECONNECT_INTERVAL_S * random.uniform(0.8, 1.2))

    async def _query_locally(self, query: str, params: dict[str, Any]) -> Any:
        """Read this server's state, as builtins, without waiting."""
        result = self.backend.reads.query(query, params)
        return msgspec.to_builtins(result.value, builtin_types=(bytes,))

    async def _collect_garbage(self) -> None:
        """Run an occasional full garbage collection. It takes 0.5 s with a large state, so the leader skips it."""
        while True:
            await asyncio.sleep(GC_INTERVAL_S * random.uniform(0.8, 1.2))
            if not self.replica.is_leader:
                gc.collect()

    async def _send_own_heartbeats(self, own_id: str) -> None:
        while True:
            # Until the catalog has this node's new name, keep it alive under the old one.
            self.rpc.record_heartbeat(self.nodes.store.nodes.name_by_id.get(own_id, self.node.name), own_id)
            self.reports.record_heartbeat(self.node.name, Heartbeat(trust=self.renewal.version))
            self.on_assigned_checks(self.external.version(self.node.name))
            await asyncio.sleep(self.config.liveness.heartbeat_s * random.uniform(0.8, 1.2))
