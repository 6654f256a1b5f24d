"""Assembles a server, in startup order: disk, replica, RPC port, backend, leader duties."""

# A lambda defers the lookup of a part that is created later.
# ruff: noqa: PLW0108

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from node.backend.acl.tokens import AgentTokens, TokenResolver, create_token_resolver, initial_management_token
from node.backend.overload.limits import ConfiguredLimits
from node.backend.protocol.access_settings import AccessDefaults, access_defaults
from node.backend.protocol.action_rpcs import ActionReport, GetActions, ReportCriticalService, ReportReplacedNode
from node.backend.protocol.ca_rpcs import GetCaSchedules
from node.backend.protocol.consensus_rpcs import (
    BeginRepair,
    Consensus,
    GetConsensus,
    GetSyncTime,
    GetUnreachable,
    GiveUpVote,
    ProbeMember,
    SlowDown,
)
from node.backend.protocol.host_rpcs import AwaitHeartbeat, Expel
from node.backend.protocol.operator_rpcs import (
    AddPeer,
    ExecuteQuery,
    FinalizeUpgrade,
    GetFeatureLevel,
    GetPendingUpgrade,
    OpenKeys,
    RaiseFeatureLevel,
    RenewAcmeCertificate,
    ReplaceLeakedNodeCa,
    RotationResponse,
    SealKey,
    ShareLimits,
    WasRemovedAsDead,
    WriteBatch,
)
from node.backend.protocol.wire import CERTIFICATE, Heartbeat, Versions
from node.backend.rpc.listener import JoinEndpoint, LinkEndpoint, Listener
from node.backend.rpc.simulated_partitions import FaultFilter
from node.backend.state_reads.store_reads import StoreReads
from node.config.settings import SERVER, ClusterConfig, NodeConfig
from node.errors import OlderRelease, PkiError
from node.host.data_dir import node_id
from node.jobs import AgentJob, ServerJob
from node.multicluster.links.local_cluster import LocalCluster
from node.multicluster.replication.local import LocalDatacenter
from node.multicluster.replication.sealing import Sealing
from node.observability.audit_log.service import AuditLog
from node.observability.history.archive import HISTORY
from node.observability.history.recorder import Recorder
from node.security.ca.key_ring import KeyRing
from node.security.tls.certificates import host_id_of_file
from node.security.tls.contexts import (
    ALPN_PEER,
    ALPN_RPC,
    NOTICE_PROTOCOLS,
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
from node.security.tls.expiry import read_certificates
from node.security.tls.node_warnings import HostClock, NodeWarnings
from node.security.tls.renewal import CertificateRenewal, CertificateReply
from node.server import components
from node.server.acl_management.batch_writes import BatchWrites
from node.server.backend.actions import Actions
from node.server.backend.admission import Admission
from node.server.backend.backend import ServerBackend
from node.server.backend.feature_level import FeatureLevel
from node.server.backend.gateway_keys import GatewayKeys
from node.server.backend.key_admission import KeyAdmission
from node.server.backend.leader_route import LeaderRoute
from node.server.backend.operator_handlers import OperatorHandlers
from node.server.backend.peers import PeerConnections
from node.server.backend.token_secrets import TokenSecrets
from node.server.backend.writes import ServerWrites
from node.server.duties import periodic
from node.server.duties.leader_duties import LeaderDuties
from node.server.duties.lock_delays import LockDelayTimers
from node.server.duties.request_expiry import expire_requests
from node.server.hosts.agent_reports import REPORT_INTERVAL_S, AgentReports, TokenRequirement
from node.server.hosts.expired_certificates import ExpiredCertificates
from node.server.hosts.expulsion import Expulsion
from node.server.hosts.host_admission import HostAdmission
from node.server.keys.automatic_rotation import AutomaticRotation
from node.server.keys.cluster_keys import ClusterKeys
from node.server.keys.key_repair import KeyRepair
from node.server.membership.bootstrap import GetBootstrapStatus
from node.server.membership.clock_check import ServerClocks
from node.server.membership.consensus_monitor import ConsensusMonitor
from node.server.membership.directory import ServerDirectory
from node.server.membership.discovery import Discovery
from node.server.membership.forced_recovery import read_recovery
from node.server.membership.indirect_probes import IndirectProbes
from node.server.membership.joining import Joining
from node.server.membership.known_nodes import KnownNodes
from node.server.membership.lost_votes import LostVotes
from node.server.membership.new_cluster import is_local_cluster
from node.server.membership.own_name import record_own_name
from node.server.membership.peer_admission import PeerAdmission
from node.server.membership.raft_names import local_raft_id, stored_members, with_raft_ids
from node.server.membership.rejoin import MarkerDamaged, RejoinMarker
from node.server.membership.remembered_members import RememberedMembers
from node.server.membership.repair_admission import RepairAdmission
from node.server.membership.startup import RaftStartup, lone_restart_wait_s
from node.server.membership.trusted_time import TrustedTime
from node.server.membership.wan_port import WanPort
from node.server.mesh_ca.authority import MeshCa
from node.server.mesh_ca.leaf_ttl import apply_leaf_ttl
from node.server.mesh_ca.linked_trust import TrustFollower
from node.server.migration.handover_deadlines import enforce_deadlines
from node.server.migration.worker_job import MigrationWorker
from node.server.rpc.methods import ServerRpc
from node.server.rpc.query_failover import QueryExecutor
from node.server.simulated_slowness import slow_down
from node.server.traffic.shared_limits import SharedLimits
from node.tasks import Tasks
from proxy.net.jobs import Job, Work
from raftstate.errors import DataDamaged, RaftError, RolledBack
from raftstate.model.levels import RAFT_PROTOCOLS, negotiated_level
from raftstate.raft.config import RaftConfig
from raftstate.raft.membership import Member, Members, Recovery
from raftstate.replica.replica import Replica
from raftstate.replica.watch import Watches
from raftstate.state.cluster_keys import key_state
from raftstate.state.cluster_settings import stored_settings
from raftstate.state.machine import StateMachine
from raftstate.storage.directory import SNAPSHOTS, open_journal
from raftstate.storage.disk import RealDisk
from raftstate.storage.journal import Journal
from raftstate.storage.snapshots import SnapshotStore
from raftstate.transport.link import Receiver
from raftstate.transport.notice_link import ALPN_NOTICES
from raftstate.transport.peers import TlsPeerTransport

log = logging.getLogger("lictor.server")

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
        admission: HostAdmission | None = None,
        agent_tokens: AgentTokens | None = None,
        on_heartbeat: Callable[[Versions], None] = lambda versions: None,
    ) -> None:
        """`data_dir_locked_at`: a `boot_clock` time; see `RaftCore`."""
        self._admission = admission or HostAdmission()
        self.config = config
        self.node = node
        self._member = node
        """This server's configuration under its Raft ID: the name in its certificate, which survives a rename."""
        self._on_failure = on_failure
        self._data_dir_locked_at = data_dir_locked_at
        self.faults = FaultFilter(enabled=config.fault_injection)
        self.limits = ConfiguredLimits(config, node.name, is_server=True)
        self._tasks = Tasks("server")
        self.tokens_required: TokenRequirement | None = None
        """Set if ACLs are enabled."""
        self._on_heartbeat = on_heartbeat
        self._replication_token = agent_tokens.replication_secret if agent_tokens is not None else lambda: ""
        self._files = TlsFiles(config.tls_dir)
        self._wan_port = WanPort(config, node)
        self._started = AsyncExitStack()
        self._running = False
        """Whether startup has completed."""

    async def start(self) -> None:
        """Start storage, listener and replica. Raises NodeError, DataDamaged, RaftError, OSError (port in use)."""
        config = self.config
        node = self.node
        files = self._files
        ring = KeyRing(load_cluster_key(files.cluster_key), lambda: key_state(self.nodes.store).active)
        disk = RealDisk()
        directory = node.data_dir / "raft"
        rejoin = RejoinMarker(disk, node.data_dir)
        try:
            marker = await asyncio.to_thread(rejoin.resume)
        except MarkerDamaged as error:
            raise DataDamaged(error.damage) from error
        snapshots = SnapshotStore(disk, str(directory / SNAPSHOTS))
        journal: Journal = await asyncio.to_thread(open_journal, disk, str(directory), snapshots, Journal)
        recovery = await asyncio.to_thread(read_recovery, disk, directory)
        members = await asyncio.to_thread(stored_members, journal, snapshots)
        id = await asyncio.to_thread(local_raft_id, node, members)
        cluster = with_raft_ids(config, node, id, members)
        member = cluster.node(id)
        self._member = member
        remembered = await asyncio.to_thread(RememberedMembers, files.members(id))
        self.audit_log = AuditLog(config, node, lambda: self.replica.machine.store)
        self.history = Recorder(directory / HISTORY, ring, config.history, lambda: self.replica.machine.store)
        self.transport = self._make_transport()
        self.transport.notice_context = client_context(files, id, *NOTICE_PROTOCOLS)
        self.replica = self._make_replica(journal, snapshots, recovery, rejoin)
        self.directory = ServerDirectory(
            Member(id, member.rpc_endpoint), self.replica, remembered, _servers_in(cluster)
        )
        self.peers = PeerConnections(
            client_context(files, id, ALPN_RPC),
            config.datacenter,
            addresses_of=self.directory.addresses_of,
            blocked=self.faults.blocks,
        )
        self.clocks = ServerClocks(self.replica, self.peers)
        self.trusted_time = await asyncio.to_thread(TrustedTime, node.data_dir, self.clocks.median_s)
        self.actions = Actions(lambda: self.nodes.store, lambda command: self.backend.apply(command))
        self.nodes = KnownNodes(self.replica, config.liveness)
        self._joining = Joining(self.directory, self.replica, self.peers)
        startup = self._make_startup(cluster, rejoin)
        service_jobs = self._make_services(startup, ring)
        self.listener = self._make_listener()
        try:
            await self.listener.start(node.bind_address, node.rpc_port, node.second_bind_address)
        except OSError:
            await asyncio.to_thread(journal.close)
            raise
        await self._start_parts(partial(startup.start, marker, journal, snapshots))
        own_id = await asyncio.to_thread(node_id, node.data_dir)
        for job, work in (self._core_jobs(startup, own_id) | service_jobs).items():
            self._tasks.start_job(job, work)
        self._running = True
        log.info("server: %s is listening for its peers at %s", node.name, node.rpc_endpoint)

    async def _start_parts(self, start_raft: Work) -> None:
        """Start what follows the listener. The parts stop in reverse order, the replica before its connections."""
        on_stop = self._started.push_async_callback
        on_stop(self.peers.close)
        on_stop(self.transport.stop)
        on_stop(self.listener.close)
        on_stop(self.rpc.stop)
        on_stop(self.backend.reads.hub.close)
        on_stop(self.mesh.close)
        on_stop(self.history.close)
        on_stop(self.audit_log.stop)
        self.audit_log.start()
        await self.transport.start()
        on_stop(self.discovery.save_members)
        on_stop(self.replica.stop)
        await start_raft()
        self.rpc.start()
        on_stop(self.duties.stop)
        self.duties.start()
        on_stop(self._wan_port.close)
        on_stop(self._queries.close)
        on_stop(self.federation.stop)
        self.federation.start()
        on_stop(self.peering.stop)
        self.peering.start()
        on_stop(self._trust_follower.stop)
        self._trust_follower.start()
        await self.peering.port.open(self._join_endpoint())
        await self._wan_port.open(self.listener.context, self._join_endpoint())
        on_stop(self._tasks.close)

    def _core_jobs(self, startup: RaftStartup, own_id: str) -> dict[Job, Work]:
        heartbeat = partial(self._record_own_heartbeat, own_id)
        return {
            ServerJob.OWN_HEARTBEATS: partial(periodic.send_heartbeats, heartbeat, self.config.liveness.heartbeat_s),
            ServerJob.SERVER_CONNECTIONS: partial(periodic.keep_peers_connected, self.peers, self.nodes),
            ServerJob.GARBAGE_COLLECTION: partial(periodic.collect_garbage, self.replica),
            ServerJob.DELETED_KEYS: partial(periodic.reclaim_deleted_keys, self.replica),
            ServerJob.ROLLOUTS: partial(
                periodic.track_rollouts,
                self.replica,
                self.duties,
                self.reports,
                self.certificates,
                self.renewal,
                self.federation,
                self.peering,
                self.tokens_required,
                self.trusted_time,
                self.actions,
            ),
            AgentJob.NODE_CERTIFICATE: self.renewal.run,
            ServerJob.RAFT_STARTUP: startup.complete,
            ServerJob.RAFT_MEMBERSHIP: self._joining.return_after_removal,
            ServerJob.SERVER_DISCOVERY: self.discovery.run,
            ServerJob.LAG_MONITOR: self.backend.lag.run,
            ServerJob.CONSENSUS_MONITOR: self.consensus.run,
            ServerJob.OWN_NAME: partial(record_own_name, self.backend),
            ServerJob.CLUSTER_ID: partial(periodic.assign_cluster_id, self.replica, self.peers),
            ServerJob.FEATURE_LEVEL: partial(self.level.keep_current, self.transport.drop_rejected),
            ServerJob.REPLICATION_ROLE: self.replication.run,
        }

    def reload(self, config: ClusterConfig) -> None:
        """Apply a changed configuration."""
        self.config = config
        cluster = with_raft_ids(config, self.node, self._member.name, self.directory.members())
        self.directory.configured = _servers_in(cluster)

    def is_secured(self) -> bool:
        """Whether this server's keys no longer derive from ``encrypt``."""
        return bool(self.keys.state.secure_step) or self.certificates.was_rotated()

    def _access_defaults(self) -> AccessDefaults:
        return access_defaults(self.config, is_server=True)

    def has_leader(self) -> bool:
        """Whether this server knows a leader."""
        return self.replica.leader is not None

    def look_for_servers_at(self, addresses: list[str]) -> None:
        """Also try these addresses while there is no leader."""
        self.directory.discovered = addresses

    # -- components -----------------------------------------------------------------------------------------------

    def _make_transport(self) -> TlsPeerTransport:
        config = self.config
        member = self._member
        return TlsPeerTransport(
            member.name,
            client_context(self._files, member.name, *RAFT_PROTOCOLS),
            peer_name=self._server_name,
            on_frame=self._deliver,
            on_part=lambda peer: self.replica.deliver_part(peer),
            on_read=self._delivered,
            on_connected=self._peer_lost,  # messages sent before the link was up are lost too
            on_disconnected=self._peer_lost,
            rejection_reason=lambda peer, protocol: self.level.rejection_reason(peer, negotiated_level(protocol)),
            fault_filter=self.faults.blocks if config.fault_injection else None,
            addresses_of=lambda peer: self.directory.addresses_of(peer),
        )

    def _make_replica(
        self, journal: Journal, snapshots: SnapshotStore, recovery: Recovery | None, rejoin: RejoinMarker
    ) -> Replica:
        config = self.config
        replica = Replica(
            self._member.name,
            journal=journal,
            snapshots=snapshots,
            machine=StateMachine(self.history, *([self.audit_log] if self.audit_log.enabled else [])),
            watches=Watches(),
            peers=self.transport,
            bootstrap=Members(),
            config=RaftConfig(
                heartbeat_s=config.raft.heartbeat_s,
                election_timeout_min_s=config.raft.election_timeout_min_s,
                election_timeout_max_s=config.raft.election_timeout_max_s,
                lone_restart_wait_s=lone_restart_wait_s(self.node),
                command_bytes_max=config.limits.command_bytes_max,
            ),
            data_dir_locked_at=self._data_dir_locked_at,
            recovery=recovery,
            on_failure=partial(self._replica_failed, rejoin),
        )
        replica.timeout_multiplier = self.limits.raft_multiplier
        replica.announcements.on_cluster_id = self._use_cluster_id
        return replica

    def _replica_failed(self, rejoin: RejoinMarker, error: BaseException) -> None:
        try:
            if isinstance(error, RolledBack):
                rejoin.schedule()
        finally:
            self._on_failure(error)

    def _make_startup(self, cluster: ClusterConfig, rejoin: RejoinMarker) -> RaftStartup:
        self.discovery = Discovery(
            self.directory,
            self.replica,
            client_context(self._files, self._member.name, ALPN_RPC, ALPN_PEER),
            self.config.datacenter,
            own_status=lambda: startup.status(),
            blocked=self.faults.blocks,
        )
        startup: RaftStartup = RaftStartup(
            cluster,
            self.replica,
            self.directory,
            self.discovery,
            self._joining,
            marker=rejoin,
            callers=lambda: self.transport.callers,
            on_failure=self._on_failure,
        )
        return startup

    def _make_core(self, ring: KeyRing, keys: GatewayKeys) -> components.ServerCore:
        """Create the backend and its parts. The lambdas are calls back up, to what is built on them."""
        config = self.config
        replica = self.replica
        route = LeaderRoute(replica, self.peers, unreachable=self.transport.unreachable, datacenter=config.datacenter)
        self.on_expulsion = route.set_exclusion
        reads = StoreReads(replica.machine, replica.watches, lambda: replica.applied_index)
        self.level = FeatureLevel(
            replica,
            self.peers,
            lambda command: self.backend.apply(command),
            lambda name, params: self.backend.operator(name, params),
            self.actions,
        )
        writes = ServerWrites(
            replica,
            route,
            self.level,
            Admission(lambda: self.nodes.store, KeyAdmission(lambda: self.nodes.store, keys)),
            self.audit_log.events.actors,
            forwarder_for=lambda command_name: self.replication.forwarder_for(command_name),
            on_session_renewed=lambda session: self.duties.session_renewed(session),
            is_session_live=lambda session: self.duties.is_session_live(session),
        )
        authority = MeshCa(
            datacenter=config.datacenter,
            trust_domain=config.trust_domain,
            ring=ring,
            leaf_ttl_s=config.leaf_ttl_s,
            run_query=reads.run_any_query,
            instance_of=lambda host, instance: self.nodes.store.services.rows.get((host, instance)),
            apply=writes.apply,
            require_agreed_clock=self.clocks.require_agreed_clock,
            domains=(config.dns_domain, config.dns.alt_domain),
        )
        handlers = OperatorHandlers(
            replica,
            route,
            authority,
            self.faults,
            self.level,
            self.audit_log.events,
            health=lambda: self.nodes.health(self.duties.stable_since(), self.consensus.stalled()),
            autopilot=self.nodes.autopilot_settings,
            names=self.nodes.server_names,
            dead_servers=lambda: self.duties.dead_servers,
        )
        handlers.add(GetFeatureLevel, self.level.supported_level)
        handlers.add(RaiseFeatureLevel, self.level.reach)
        handlers.add(GetPendingUpgrade, self.level.pending_upgrade)
        handlers.add(FinalizeUpgrade, self.level.finalize)
        self.backend = ServerBackend(
            replica,
            route,
            reads,
            writes,
            authority,
            handlers,
            remote=lambda: self.federation.backends,
            node=self.node.name,
            datacenter=config.datacenter,
            host_id=host_id_of_file(self._files.cert(self._member.name)),
        )
        datacenter = LocalDatacenter(config, self.backend, self._replication_token)
        return components.ServerCore(
            config,
            self.node,
            replica,
            self.peers,
            self.nodes,
            self.backend,
            handlers,
            datacenter,
            self.actions,
            self.trusted_time,
        )

    def _make_services(self, startup: RaftStartup, ring: KeyRing) -> dict[Job, Work]:
        """Create everything above the replica, each after its dependencies; return their jobs."""
        config = self.config
        node = self.node
        secrets = TokenSecrets(ring)
        keys = GatewayKeys(lambda: self.nodes.store, secrets)
        core = self._make_core(ring, keys)
        handlers = core.handlers
        authority = self.backend.authority
        handlers.add(GetBootstrapStatus, startup.bootstrap_status)
        self.consensus = ConsensusMonitor(self.replica, self.directory, self.peers, self.nodes.server_names)
        handlers.add(GetUnreachable, self.peers.unreachable)
        handlers.add(GetConsensus, self._report_consensus)
        self._probes = IndirectProbes(self.replica, self.discovery, self.peers)
        handlers.add(ProbeMember, self._probes.probe)
        handlers.add(GetSyncTime, self.consensus.sync_time)
        handlers.add(SlowDown, partial(slow_down, self.replica, self.transport, self.nodes.server_names))
        handlers.add(SealKey, keys.seal)
        handlers.add(OpenKeys, keys.open)
        handlers.add(ShareLimits, SharedLimits().run)
        self._trust_follower = TrustFollower(self.replica, self.backend, config.datacenter)
        self.mesh = components.make_mesh(core)
        components.add_audit_log(core, self.audit_log)
        components.add_migration(core, secrets, self._access_defaults)
        self.migration_worker = MigrationWorker(self.replica, secrets)
        self.external = components.make_external_checks(core)
        tokens = create_token_resolver(config, self.backend) if config.acl_enabled else None
        handlers.add(WriteBatch, BatchWrites(core.apply_acl_write, tokens, core.query_leader).run)
        self._queries = QueryExecutor(config, self.backend, tokens, secrets)
        handlers.add(ExecuteQuery, self._queries.execute)
        access = None
        if tokens is not None:
            access, self.tokens_required = components.make_access(core, secrets, tokens, self.audit_log.events)
        self.duties = LeaderDuties(
            self.backend,
            self.replica,
            authority,
            config.liveness,
            require_agreed_clock=self.clocks.require_agreed_clock,
            trusted_time=self.trusted_time.now,
            actions=self.actions,
            responds_to_others=self._responds_to_others,
            is_secondary=core.is_secondary,
            is_throwaway=is_local_cluster(config) or self._admission.policy.local_clients,
            first_token=initial_management_token(
                config, host_id_of_file(self._files.cert(self._member.name)), self._member.name, secrets.seal
            ),
        )
        handlers.add(AwaitHeartbeat, self.duties.await_heartbeat)
        lock_delays = LockDelayTimers(self.replica, self.duties.write)
        self.backend.writes.before_lock = lock_delays.before_lock
        self._add_membership(handlers)
        handlers.add(GetActions, self._report_actions)
        handlers.add(ReportReplacedNode, self.actions.replaced_node)
        handlers.add(ReportCriticalService, self.actions.critical_service)
        orders = components.make_acme_orders(core, self.duties, secrets, keys)
        handlers.add(RenewAcmeCertificate, orders.renew)
        self.certificates = components.make_certificates(
            core,
            ring,
            replace(self._admission, tokens=tokens),
            secrets,
            self.directory,
            lambda: self.listener.connections,
        )
        handlers.add(ReplaceLeakedNodeCa, self._replace_leaked_node_ca)
        rotation = AutomaticRotation(
            lambda: self.nodes.store, authority, self.certificates, self.clocks, self.trusted_time, self.actions
        )
        handlers.add(GetCaSchedules, rotation.schedules)
        self._expired = ExpiredCertificates(self.backend, self.certificates, self.audit_log.events)
        self.expulsion = Expulsion(
            self.backend, self.nodes, lambda: self.listener.connections, lambda: self._admission.policy
        )
        handlers.add(Expel, self.expulsion.expel)
        self.renewal = CertificateRenewal(
            self._files,
            self._member.name,
            self._renew,
            self._use_renewed_certificate,
            datacenter=config.datacenter,
            spread_s=config.liveness.node_ttl_s,
        )
        self.reports = AgentReports(
            QUIET_TTLS * max(config.liveness.node_ttl_s, REPORT_INTERVAL_S), self.certificates.trust
        )
        self.keys = ClusterKeys(ring, self._files, self.replica, self.peers, self.level, self.backend.apply)
        securing = components.make_keys(core, self.keys, self.certificates, self.reports, self._admission.policy)
        external_ca = components.make_external_ca(core, self.keys, secrets, self._admission.policy.key)
        clock = HostClock(node.name)
        self.node_warnings = NodeWarnings(self.renewal, clock)
        self.rpc = ServerRpc(
            self.backend,
            handlers,
            self.duties,
            self.reports,
            access,
            self.audit_log.events,
            median_time=self.clocks.median_s,
            clock_jump_s=self.trusted_time.jump_s,
            limits=self.limits,
            defaults=self._access_defaults,
            checks_version=self.external.version,
            auto_encrypt=node.auto_encrypt,
            is_overloaded=lambda: self.listener.is_overloaded,
            is_banned=self.expulsion.is_banned,
        )
        self.rpc.methods.add(CERTIFICATE, self.certificates.renew)
        local = self._make_local_cluster(tokens)
        self.peering = components.make_peering(core, local, self.certificates)
        self.federation = components.make_federation(core, local, self.certificates, self.peering)
        self.replication = components.make_replication(
            core, self.federation, self.duties, Sealing(secrets, keys), tokens
        )
        canaries = components.make_canaries(core, self.duties, self.mesh)
        repair = KeyRepair(lambda: self.nodes.store, self.backend.apply, keys)
        return {
            ServerJob.LOCK_DELAYS: lock_delays.run,
            ServerJob.REQUEST_EXPIRY: partial(expire_requests, self.replica, self.duties.write),
            ServerJob.LOAD_MONITOR: components.make_load_monitor(core).run,
            ServerJob.DOWN_REPORTS: components.make_down_reports(core).run,
            ServerJob.SERVER_CLOCKS: partial(self.clocks.run, clock),
            ServerJob.TRUSTED_TIME: self.trusted_time.run,
            ServerJob.CA_ROTATION: partial(rotation.run, lambda: self.duties.leading),
            ServerJob.CERTIFICATE_RECORDS: self._expired.record_uses,
            ServerJob.LEAF_TTL: partial(apply_leaf_ttl, authority, config.leaf_ttl_s, node.data_dir),
            ServerJob.RAFT_ADDRESS: partial(periodic.keep_address_current, self._member, self.replica, handlers),
            ServerJob.ACME_ORDERS: partial(orders.run, self.replica.watches),
            ServerJob.CANARIES: partial(canaries.run, self.replica.watches, lambda: self.duties.leading),
            ServerJob.HISTORY_RECORDER: self.history.run,
            ServerJob.HISTORY_BACKFILL: components.make_history(core, self.history, ring, tokens).keep_complete,
            ServerJob.HISTORY_EXPIRY: partial(
                periodic.report_history_expiry, self.duties, self.history, self.actions
            ),
            ServerJob.AUDIT_LOG_MAINTENANCE: partial(
                self.audit_log.maintain, lambda: self.duties.leading, self.duties.write
            ),
            ServerJob.CLUSTER_KEYS: partial(self.keys.run, self._has_caught_up),
            ServerJob.SECURING: partial(securing.run, lambda: self.duties.leading),
            ServerJob.EXTERNAL_CA: partial(external_ca.run, lambda: self.duties.leading),
            ServerJob.HANDOVER_DEADLINES: partial(enforce_deadlines, self.replica, self.backend.apply),
            ServerJob.EXPULSION: self.expulsion.close_banned,
            ServerJob.KEY_REPAIR: partial(repair.run, self.replica.watches, self._has_caught_up),
        }

    def _add_membership(self, handlers: OperatorHandlers) -> None:
        """Add the RPCs with which servers join, return and repair themselves."""
        dead = self.duties.dead_servers
        admission = PeerAdmission(self.replica, self.discovery, self.level, dead, self.actions)
        votes = LostVotes(self.replica, self.discovery, dead, self.actions)
        handlers.add(AddPeer, admission.add)
        handlers.add(WasRemovedAsDead, admission.was_removed_as_dead)
        handlers.add(GiveUpVote, votes.give_up)
        handlers.add(BeginRepair, RepairAdmission(self.replica, self.backend.apply, votes, self.actions).begin)

    async def _responds_to_others(self, server: str) -> bool:
        if responds := await self._probes.responds_to_others(server):
            self.rpc.server_calls.record(server, asyncio.get_running_loop().time())
        return responds

    async def _report_consensus(self, request: GetConsensus) -> Consensus:
        status = self.replica.status()
        names = self.nodes.server_names()
        ids = self.rpc.server_calls.unreachable(status.last_contact_s, asyncio.get_running_loop().time())
        addresses = {names.get(item.id, item.id): item.address for item in status.members if item.id in ids}
        return replace(await self.consensus.report(request), unreachable=addresses)

    async def _report_actions(self, request: GetActions) -> ActionReport:
        return self.actions.report(self.replica.cluster_id, self.duties.silent_nodes.held)

    def _record_own_heartbeat(self, own_id: str) -> None:
        # Until the catalog has this node's new name, keep it alive under the old one.
        self.rpc.record_heartbeat(self.nodes.store.nodes.name_by_id.get(own_id, self.node.name), own_id)
        self.reports.record_heartbeat(self.node.name, Heartbeat(trust=self.renewal.version))
        settings = stored_settings(self.nodes.store).version if self.has_leader() else None
        self._on_heartbeat(Versions(self.external.version(self.node.name), settings))

    def _has_caught_up(self) -> bool:
        """Whether this server knows a leader and has applied all that it knows to be committed."""
        if not self.replica.started or self.replica.leader is None:
            return False
        status = self.replica.status()
        return status.applied_index >= status.commit_index

    async def _replace_leaked_node_ca(self, request: ReplaceLeakedNodeCa) -> RotationResponse:
        """A leader of 0.6.0 would forget the leak, and keep trusting the CA."""
        await self.level.require_upgraded_servers("replacing a leaked node CA", level=5)
        return await self.certificates.rotate(request)

    def _make_listener(self) -> Listener:
        return Listener(
            server_context(self._files, self._member.name),
            self.config.datacenter,
            self.rpc.methods,
            limits=self.config.limits,
            accept_raft=self._accept_raft,
            blocked=self.faults.blocks,
            is_banned=self.expulsion.is_banned,
            raft_state=self.consensus.own_state,
            is_restore_pending=self._files.restore_pending.exists,
            cluster_id=lambda: self.replica.cluster_id,
            joining=self._join_endpoint(),
            renewal_methods=self._expired.methods,
            on_connected=self._expired.note_use,
            link_endpoint=self._link_endpoint,
        )

    def server_sockets(self) -> dict[str, Any]:
        """Return the socket on which this server sends Raft messages to each other one, by node name."""
        sockets = self.transport.sockets()
        names = self.nodes.server_names() if sockets and self.replica.started else {}
        return {names.get(server, server): sock for server, sock in sockets.items()}

    def _link_endpoint(self, origin: str) -> LinkEndpoint:
        return (self.peering if origin.startswith(PEERING_ORIGIN) else self.federation).endpoint(origin)

    def _make_local_cluster(self, tokens: TokenResolver | None) -> LocalCluster:
        return LocalCluster(
            self.config,
            self.node,
            self.replica,
            self.backend,
            store=lambda: self.nodes.store,
            wrong_datacenter=lambda: self.renewal.wrong_datacenter,
            tokens=tokens,
            methods=self.rpc.methods,
            node_ca=self.certificates.trusted_pem,
            server_names=self.nodes.server_names,
            certificate_hash=lambda: self.certificates.certificate_hash,
            token_key=self.certificates.token_key,
            intention_policy=lambda: self.config.default_intention_policy,
            shared_key=self._admission.policy.key,
            blocked=self.faults.blocks,
            trusted_time=self.trusted_time.now,
        )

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
        self._running = False
        await self._started.aclose()

    def _use_cluster_id(self, cluster_id: str) -> None:
        """Start using the cluster ID, so that this server and those of other clusters reject each other."""
        self.peers.set_cluster_id(cluster_id)
        offer_protocols(self.transport.context, RAFT_PROTOCOLS, cluster_id)
        assert self.transport.notice_context is not None
        offer_protocols(self.transport.notice_context, NOTICE_PROTOCOLS, cluster_id)
        self.federation.use_cluster_id()

    # -- transport callbacks ---------------------------------------------------------------------------------------

    def _server_name(self, ssl_object: Any) -> str | None:
        try:
            peer = peer_of(ssl_object, self.config.datacenter)
        except PkiError:
            return None
        return peer.node if peer.role == SERVER else None

    def _accept_raft(self, peer: Peer, protocol: str) -> Receiver:
        if protocol != ALPN_NOTICES and (
            reason := self.level.rejection_reason(peer.node, negotiated_level(protocol))
        ):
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
        outlasts_s = 0
        with suppress(PkiError):  # a damaged certificate is renewed too
            outlasts_s = int(self.renewal.expires_at.timestamp())
        return self.certificates.issue(csr_pem, self._member.name, SERVER, self.backend.host_id, outlasts_s)

    def _use_renewed_certificate(self) -> None:
        """Use the renewed certificate for new connections."""
        name = self._member.name
        self.transport.context = client_context(self._files, name, *RAFT_PROTOCOLS)
        self.transport.notice_context = client_context(self._files, name, *NOTICE_PROTOCOLS)
        self.peers.set_context(client_context(self._files, name, ALPN_RPC))
        self.discovery.context = client_context(self._files, name, ALPN_RPC, ALPN_PEER)
        self._use_cluster_id(self.replica.cluster_id)
        self.listener.context = server_context(self._files, name)
        self.listener.joining = self._join_endpoint()
        self._wan_port.use_certificate(self.listener.joining)
        self.peering.port.use_certificate(self.listener.joining)
        self.federation.use_renewed_certificate()
        self.peering.sync()
        self.certificates.save_key()

    def _join_endpoint(self) -> JoinEndpoint:
        certificate = read_certificates(self._files.cert(self._member.name))[0]
        self.certificates.certificate_hash = hashlib.sha256(certificate).digest()
        return JoinEndpoint(joining_context(self._files, self._member.name), self.certificates.joining)


def _servers_in(config: ClusterConfig) -> tuple[Member, ...]:
    return tuple(Member(server.name, server.rpc_endpoint) for server in config.servers())
