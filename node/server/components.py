"""Creates a server's services, and adds their operator RPCs. `node.server.node` decides the order."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import msgspec

from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.acl.stored_rows import LocalRows
from node.backend.acl.tokens import TokenResolver
from node.backend.interface import Applied
from node.backend.protocol import audit_log_rpcs, ca_rpcs, canary_rpcs, history_rpcs, key_rpcs, migration_rpcs
from node.backend.protocol.access_settings import AccessDefaults
from node.backend.protocol.declarations import OperatorRpc, encode_rpc
from node.backend.protocol.down_rpcs import GetDownReports, ReportDown
from node.backend.protocol.external_rpcs import GetAssignedChecks, ListExternal, RemoveInstance, ReportResult
from node.backend.protocol.host_rpcs import (
    GetServiceToken,
    ListHostTokens,
    ListJoinTokens,
    ReleasePods,
    RevokeJoinToken,
    StoreJoinToken,
)
from node.backend.protocol.load_rpcs import GetLoad
from node.backend.protocol.operator_rpcs import (
    CreateJoinToken,
    GetFederation,
    GetReviewerExpiries,
    GetRotationStatus,
    JoinWan,
    ListOidcMethods,
    Login,
    LoginCallback,
    LoginUrl,
    Logout,
    OpenSecrets,
    RemoveDatacenter,
    RotateNodeCa,
    RotateRoot,
    SignAgentHttps,
    SignHttps,
    WriteAcl,
)
from node.backend.protocol.peering_rpcs import Establish, GenerateToken, GetPeerLinks, RemovePeering
from node.backend.protocol.replication_rpcs import (
    GetLeaderReplicationStatus,
    GetReplicationStatus,
    Promote,
    StartReplication,
)
from node.backend.protocol.reports import (
    GetBreakdown,
    GetHistory,
    GetObservedCalls,
    GetRouteTraffic,
    GetTokenUsers,
    GetTraffic,
    Probe,
    ReadTap,
    Report,
    ReportCalls,
    ReportProbe,
)
from node.backend.protocol.wire import OPERATOR, OperatorRequest, encode
from node.backend.rpc.server import ServerConnection
from node.config.settings import ClusterConfig, NodeConfig
from node.multicluster.federation.server import Federation
from node.multicluster.links.local_cluster import LocalCluster
from node.multicluster.peering.server import PeeringService
from node.multicluster.replication.links import Links
from node.multicluster.replication.local import LocalDatacenter
from node.multicluster.replication.sealing import Sealing
from node.multicluster.replication.service import Replication
from node.observability.audit_log.cluster import ClusterAuditLog
from node.observability.audit_log.events import Events
from node.observability.audit_log.service import AuditLog
from node.observability.history.backfill import CallServer, copy_page
from node.observability.history.recorder import Recorder
from node.observability.history.service import CALL_TIMEOUT_S, HistoryService
from node.security.ca.key_ring import KeyRing, key_id
from node.security.join_port.admission import JoinPolicy
from node.security.join_port.secret import PUBLIC_JOIN_KEY
from node.security.login.outbound_proxy import proxy_variables
from node.server.acl_management.acl_writes import AclWrites
from node.server.acl_management.lockout import apply_unless_lockout
from node.server.acl_management.pod_tokens import release_pods
from node.server.backend.actions import Actions
from node.server.backend.admission import require_within_limits
from node.server.backend.backend import ServerBackend
from node.server.backend.gateway_keys import GatewayKeys
from node.server.backend.operator_handlers import OperatorHandlers
from node.server.backend.peers import PeerConnections
from node.server.backend.token_secrets import TokenSecrets
from node.server.duties.external_checks import ExternalChecks
from node.server.duties.leader_duties import LeaderDuties
from node.server.duties.load_monitor import LoadMonitor
from node.server.hosts.agent_reports import AgentReports, TokenRequirement
from node.server.hosts.down_reports import DownReports
from node.server.hosts.host_admission import HostAdmission
from node.server.hosts.https_certificates import HttpsCertificates
from node.server.hosts.join_tokens import JoinTokens
from node.server.hosts.node_certificates import NodeCertificates
from node.server.hosts.service_tokens import find_service_token
from node.server.keys.acme.orders import CertificateOrders
from node.server.keys.backups import Backups
from node.server.keys.cluster_keys import ClusterKeys
from node.server.keys.securing import Securing
from node.server.membership.directory import ServerDirectory
from node.server.membership.known_nodes import KnownNodes
from node.server.membership.trusted_time import TrustedTime
from node.server.mesh_ca.external_ca import ExternalCa
from node.server.migration.operations import MigrationHandlers
from node.server.traffic.canary.leader import CanaryLeader
from node.server.traffic.mesh_traffic import MeshTraffic
from raftstate.replica.replica import Replica
from raftstate.state import new_defaults
from raftstate.state.commands import Command
from raftstate.state.kubernetes.mesh_names import identities_behind


class ServerCore(msgspec.Struct, frozen=True):
    """The parts of a server on which all its services are built."""

    config: ClusterConfig
    node: NodeConfig
    replica: Replica
    peers: PeerConnections
    nodes: KnownNodes
    backend: ServerBackend
    handlers: OperatorHandlers
    datacenter: LocalDatacenter
    actions: Actions
    trusted_time: TrustedTime

    def is_secondary(self) -> bool:
        """Whether this datacenter replicates global objects from another one."""
        return self.datacenter.state.is_secondary

    def proxy_environment(self) -> dict[str, str]:
        """Return the proxy variables for a request to an identity provider, an ACME server or Vault."""
        domains = self.config.dns_domain, self.config.dns.alt_domain
        return proxy_variables(new_defaults.in_effect(self.nodes.store).value, domains)

    async def apply_acl_write(self, command: Command, *, request_id: str | None = None) -> Applied:
        """Apply a write that may change ACLs; see `node.server.acl_management.lockout`."""
        return await apply_unless_lockout(self.backend, self.config.datacenter, command, request_id=request_id)

    async def query_leader(self, query: str, params: dict[str, Any]) -> Any:
        """Read the leader's state, as builtins."""
        return (await self.backend.query(query, params)).value

    async def query_locally(self, query: str, params: dict[str, Any]) -> Any:
        """Read this server's state, as builtins, without waiting."""
        result = self.backend.reads.query(query, params)
        return msgspec.to_builtins(result.value, builtin_types=(bytes,))


def make_mesh(core: ServerCore) -> MeshTraffic:
    """Return the collector of traffic reports, taps and probes."""
    mesh = MeshTraffic(
        core.node.name,
        partial(_run_on_server, core.peers),
        core.nodes.other_servers,
        core.nodes.agents,
        lambda name: identities_behind(core.nodes.store, name),
    )
    core.handlers.add(Report, mesh.report)
    core.handlers.add(GetTraffic, mesh.traffic)
    core.handlers.add(GetObservedCalls, mesh.observed_calls)
    core.handlers.add(GetTokenUsers, mesh.token_users)
    core.handlers.add(ReportCalls, mesh.record_calls)
    core.handlers.add(GetRouteTraffic, mesh.routes)
    core.handlers.add(GetHistory, mesh.history)
    core.handlers.add(GetBreakdown, mesh.breakdown)
    core.handlers.add(ReadTap, mesh.tap)
    core.handlers.add(Probe, mesh.probe)
    core.handlers.add(ReportProbe, mesh.probes.record_result)
    return mesh


async def _run_on_server(peers: PeerConnections, name: str, address: str, request: bytes, timeout_s: float) -> bytes:
    """Run an operator RPC on another server."""
    connection = await peers.get(name, address)
    return await connection.call(OPERATOR, request, timeout_s)


def make_canaries(core: ServerCore, duties: LeaderDuties, mesh: MeshTraffic) -> CanaryLeader:
    """Return the service with which the leader runs canary rollouts."""
    canaries = CanaryLeader(
        lambda: core.nodes.store,
        mesh.subset_reports,
        catch_up=partial(core.replica.reads.barrier, "default"),
        apply=core.backend.apply,
        write=duties.write,
        admit=require_within_limits,
    )
    core.handlers.add(canary_rpcs.StartCanary, canaries.start)
    core.handlers.add(canary_rpcs.ChangeCanary, canaries.change)
    core.handlers.add(canary_rpcs.ResetCanary, canaries.reset)
    return canaries


def make_load_monitor(core: ServerCore) -> LoadMonitor:
    """Return the service that reports callers, stalls and leader changes."""
    monitor = LoadMonitor(core.node.name, core.replica, core.nodes, core.peers)
    core.handlers.add(GetLoad, monitor.report)
    return monitor


def make_down_reports(core: ServerCore) -> DownReports:
    """Return the service that keeps why nodes are down."""

    def is_alive(node: str) -> bool:
        return core.replica.leader is not None and core.nodes.is_alive(node)  # only a leader updates that

    reports = DownReports(is_alive, core.nodes.server_names, core.config.liveness.node_ttl_s)
    core.handlers.add(ReportDown, reports.record)
    core.handlers.add(GetDownReports, reports.reports)
    return reports


def add_audit_log(core: ServerCore, local: AuditLog) -> None:
    """Add the RPCs of the audit log."""
    cluster = ClusterAuditLog(
        local, partial(_run_on_server, core.peers), core.nodes.other_servers, core.nodes.server_names
    )
    core.handlers.add(audit_log_rpcs.ListAuditLog, cluster.list_records)
    core.handlers.add(audit_log_rpcs.VerifyAuditLog, cluster.verify)
    core.handlers.add(audit_log_rpcs.GetAuditLogStatus, cluster.statuses)
    core.handlers.add(audit_log_rpcs.ScanAuditLog, local.scan)
    core.handlers.add(audit_log_rpcs.ReportRefusals, local.events.reported)
    core.handlers.add(audit_log_rpcs.ReportKeyReads, local.events.keys_read)


def make_history(core: ServerCore, recorder: Recorder, ring: KeyRing, tokens: TokenResolver | None) -> HistoryService:
    """Return the service behind ``lictor history`` and ``lictor undo``."""

    async def call(id: str, address: str, rpc: OperatorRpc[Any]) -> bytes:
        request = encode(OperatorRequest(rpc.spec.name, encode_rpc(rpc), forwarded=True))
        return await _run_on_server(core.peers, id, address, request, CALL_TIMEOUT_S)

    def other_servers() -> dict[str, CallServer]:
        names = core.nodes.server_names()
        return {names.get(id, id): partial(call, id, address) for id, address in core.nodes.other_servers()}

    history = HistoryService(
        core.node.name,
        recorder,
        core.replica,
        ring,
        tokens,
        apply=core.backend.apply,
        other_servers=other_servers,
        key_list_policy=core.config.acl_key_list_policy,
    )
    core.handlers.add(history_rpcs.ListHistory, history.list_entries)
    core.handlers.add(history_rpcs.PlanUndo, history.plan_undo)
    core.handlers.add(history_rpcs.GetHistoryStatus, history.statuses)
    core.handlers.add(history_rpcs.PurgeHistory, history.purge)
    core.handlers.add(history_rpcs.GetHistoryCoverage, history.coverage)
    core.handlers.add(history_rpcs.CopyHistory, partial(copy_page, recorder))
    return history


def add_migration(core: ServerCore, secrets: TokenSecrets, defaults: Callable[[], AccessDefaults]) -> None:
    """Add the RPCs of a live migration from Consul."""
    barrier = partial(core.backend.query, "migration.get")
    migration = MigrationHandlers(defaults, core.backend, core.nodes, secrets, barrier)
    core.handlers.add(migration_rpcs.GetMigration, migration.status)
    core.handlers.add(migration_rpcs.GetSettingsRound, migration.settings_round)
    core.handlers.add(migration_rpcs.ListWholeNodes, migration.whole_nodes)
    core.handlers.add(migration_rpcs.ListTokenVersions, migration.token_versions)
    core.handlers.add(migration_rpcs.ReportMirror, migration.report)
    core.handlers.add(migration_rpcs.WriteMigration, migration.write)


def make_external_checks(core: ServerCore) -> ExternalChecks:
    """Return the service that assigns the checks of external nodes to agents."""
    external = ExternalChecks(lambda: core.nodes.store, core.backend.apply)
    core.handlers.add(GetAssignedChecks, external.assigned)
    core.handlers.add(ReportResult, external.record_result)
    core.handlers.add(RemoveInstance, external.remove)
    core.handlers.add(ListExternal, external.list_nodes)
    return external


def make_access(
    core: ServerCore, secrets: TokenSecrets, tokens: TokenResolver, events: Events
) -> tuple[RpcAuthorizer, TokenRequirement]:
    """Add the RPCs for ACL writes and logins. Return the authorizer for agents' calls, and its token requirement."""
    from node.server.acl_management.logins import Logins  # imported late: JWT verification takes 1 MiB

    config = core.config
    apply = core.backend.apply
    logins = Logins(
        core.backend, secrets, config.datacenter, core.is_secondary, events.logged_in, core.proxy_environment
    )
    writes = AclWrites(core.apply_acl_write, tokens, secrets, core.node.data_dir, core.query_leader, logins.check)
    core.handlers.add(WriteAcl, writes.run)
    core.handlers.add(OpenSecrets, writes.secrets)
    core.handlers.add(Login, logins.login)
    core.handlers.add(Logout, logins.logout)
    core.handlers.add(ListOidcMethods, logins.oidc_methods)
    core.handlers.add(LoginUrl, logins.url)
    core.handlers.add(LoginCallback, logins.callback)
    core.handlers.add(GetReviewerExpiries, logins.reviewer_expiries)
    core.handlers.add(ReleasePods, partial(release_pods, lambda: core.nodes.store, apply))
    requirement = TokenRequirement(lambda: core.nodes.store, apply)
    authorizer = RpcAuthorizer(
        tokens,
        LocalRows(core.query_locally, lambda: core.nodes.store),
        tokens_required=requirement.is_required,
        key_list_policy=core.config.acl_key_list_policy,
    )
    return authorizer, requirement


def make_acme_orders(
    core: ServerCore, duties: LeaderDuties, secrets: TokenSecrets, keys: GatewayKeys
) -> CertificateOrders:
    """Return the service with which the leader orders ACME certificates."""
    return CertificateOrders(
        lambda: core.nodes.store,
        lambda: duties.leading,
        duties.write,
        secrets,
        keys.account_key,
        core.config.acme_proxy,
        core.node.acme_dns_hook,
        core.proxy_environment,
    )


def make_certificates(
    core: ServerCore,
    ring: KeyRing,
    admission: HostAdmission,
    secrets: TokenSecrets,
    directory: ServerDirectory,
    connections: Callable[[], Iterable[ServerConnection]],
) -> NodeCertificates:
    """Return the service that issues node certificates and join tokens."""
    stored = JoinTokens(
        core.config,
        core.nodes,
        secrets,
        core.backend.apply,
        partial(core.replica.reads.barrier, "default"),
        core.trusted_time.now,
    )
    certificates = NodeCertificates(
        core.config,
        ring,
        store=lambda: core.nodes.store,
        apply=core.backend.apply,
        alive=core.nodes.is_taken,
        members=directory.members,
        cluster_id=lambda: core.replica.cluster_id,
        admission=admission,
        stored=stored,
    )
    core.handlers.add(CreateJoinToken, certificates.create_join_token)
    core.handlers.add(StoreJoinToken, certificates.store_join_token)
    core.handlers.add(ListJoinTokens, stored.list_all)
    core.handlers.add(ListHostTokens, stored.list_host_tokens)
    core.handlers.add(RevokeJoinToken, stored.revoke)
    core.handlers.add(GetServiceToken, partial(find_service_token, core.nodes, secrets))
    https = HttpsCertificates(core.config, certificates, directory.members, core.nodes, connections)
    core.handlers.add(SignHttps, https.sign)
    core.handlers.add(SignAgentHttps, https.sign_for_agent)
    core.handlers.add(RotateNodeCa, certificates.rotate)
    core.handlers.add(GetRotationStatus, certificates.status)
    core.handlers.on_restored = certificates.repeat_rotation
    return certificates


def make_keys(
    core: ServerCore, keys: ClusterKeys, certificates: NodeCertificates, reports: AgentReports, policy: JoinPolicy
) -> Securing:
    """Add the RPCs for the key ring and for backups. Return the service behind ``lictor secure``."""
    securing = Securing(keys, core.replica, certificates, core.backend.authority, reports)
    backups = Backups(
        lambda: core.nodes.store,
        core.backend.apply,
        core.actions,
        uses_encrypt=_is_encrypt(policy.key),
        is_key_derived=lambda: keys.ring.active_id == key_id(policy.cluster_key),
    )
    core.handlers.around_restore = backups.preserved
    core.handlers.add(key_rpcs.ChangeServerKeys, keys.change_own)
    core.handlers.add(key_rpcs.RotateKey, keys.rotate)
    core.handlers.add(key_rpcs.RetireKeys, keys.retire)
    core.handlers.add(key_rpcs.ImportKeys, keys.import_keys)
    core.handlers.add(key_rpcs.SetRecoveryKey, keys.set_recovery_key)
    core.handlers.add(key_rpcs.GetKeyRing, securing.status)
    core.handlers.add(key_rpcs.Secure, securing.start)
    core.handlers.add(key_rpcs.ListExposedSecrets, securing.exposed)
    core.handlers.add(key_rpcs.RecordBackup, backups.record)
    core.handlers.add(key_rpcs.RecordFailedUpload, backups.record_failure)
    core.handlers.add(key_rpcs.GetProtection, backups.status)
    return securing


def _is_encrypt(shared_key: bytes) -> bool:
    return shared_key not in (b"", PUBLIC_JOIN_KEY)


def make_external_ca(core: ServerCore, keys: ClusterKeys, secrets: TokenSecrets, shared_key: bytes) -> ExternalCa:
    """Return the service that rotates the mesh's root, and has it signed by an external CA."""
    backend = core.backend
    ca = ExternalCa(
        lambda: core.nodes.store,
        core.replica.watches,
        backend.apply,
        backend.authority,
        keys,
        secrets,
        uses_encrypt=_is_encrypt(shared_key),
        proxy_environment=core.proxy_environment,
    )
    core.handlers.add(RotateRoot, ca.rotate)
    core.handlers.add(ca_rpcs.GetExternalCa, ca.status)
    core.handlers.add(ca_rpcs.CreateCaCsr, ca.csr)
    core.handlers.add(ca_rpcs.InstallCaChain, ca.install)
    core.handlers.add(ca_rpcs.SetVault, ca.set_vault)
    core.handlers.add(ca_rpcs.RemoveExternalCa, ca.remove)
    core.handlers.add(ca_rpcs.OfferVault, ca.offer_vault)
    return ca


def make_peering(core: ServerCore, local: LocalCluster, certificates: NodeCertificates) -> PeeringService:
    """Return the cluster peering service."""
    peering = PeeringService(
        local,
        certificates.joining,
        lambda: [partial(core.peers.get, *server) for server in core.nodes.other_servers()],
    )
    core.handlers.add(GenerateToken, peering.generate_token)
    core.handlers.add(Establish, peering.establish)
    core.handlers.add(RemovePeering, peering.remove)
    core.handlers.add(GetPeerLinks, peering.links)
    return peering


def make_federation(
    core: ServerCore, local: LocalCluster, certificates: NodeCertificates, peering: PeeringService
) -> Federation:
    """Return the WAN federation."""
    federation = Federation(local, certificates.joining, peering.connection, core.datacenter)
    core.handlers.add(GetFederation, federation.status)
    core.handlers.add(JoinWan, federation.join)
    core.handlers.add(RemoveDatacenter, federation.remove)
    return federation


def make_replication(
    core: ServerCore, federation: Federation, duties: LeaderDuties, sealing: Sealing, tokens: TokenResolver | None
) -> Replication:
    """Return the replication from the primary datacenter."""
    replication = Replication(core.config, core.datacenter, Links(federation), sealing, tokens, duties.write)
    core.handlers.add(GetReplicationStatus, replication.get_status)
    core.handlers.add(GetLeaderReplicationStatus, replication.get_leader_status)
    core.handlers.add(StartReplication, replication.start)
    core.handlers.add(Promote, replication.promote)
    return replication
