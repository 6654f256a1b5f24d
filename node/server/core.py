"""The third layer of a server: the backend that reads and writes. Each subject's `install` builds on it."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from node.backend.acl.access_control import create_token_resolver
from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.management_token import initial_management_token
from node.backend.acl.stored_rows import LocalRows
from node.backend.interface import Applied
from node.backend.overload.limits import ConfiguredLimits
from node.backend.protocol.access_settings import AccessDefaults, access_defaults
from node.backend.protocol.wire import ApplyRequest, TokenVersions, Versions
from node.backend.rpc.client import ClientConnection, dial
from node.backend.state_reads.store_reads import StoreReads
from node.config.settings import ClusterConfig, NodeConfig
from node.lifecycle import Lifecycle
from node.multicluster.federation.server import Federation
from node.multicluster.replication.local import LocalDatacenter
from node.multicluster.replication.service import Replication
from node.observability.audit_log.service import AuditLog
from node.observability.history.archive import HISTORY
from node.observability.history.recorder import Recorder
from node.security.ca.key_ring import KeyRing
from node.security.login.outbound_proxy import proxy_variables
from node.security.tls.certificates import host_id_of_file
from node.server.acl_management.configured_tokens import ConfiguredTokens
from node.server.acl_management.lockout import apply_unless_lockout
from node.server.backend.actions import Actions
from node.server.backend.admission import Admission
from node.server.backend.agent_writes import Write, write_if_authorized
from node.server.backend.backend import ServerBackend
from node.server.backend.feature_level import FeatureLevel
from node.server.backend.gateway_keys import GatewayKeys
from node.server.backend.key_admission import KeyAdmission
from node.server.backend.leader_route import LeaderRoute
from node.server.backend.operator_handlers import OperatorHandlers
from node.server.backend.token_secrets import TokenSecrets
from node.server.backend.writes import ServerWrites
from node.server.consensus import ServerConsensus
from node.server.duties.leader_duties import LeaderDuties
from node.server.duties.lock_delays import LockDelayTimers
from node.server.hosts.host_admission import HostAdmission
from node.server.lineage.hosts import HostRefusals
from node.server.lineage.recoveries import Recoveries
from node.server.membership.elections import Elections
from node.server.membership.leader_contact import EarlierWrites
from node.server.membership.new_cluster import is_local_cluster
from node.server.membership.trusted_time import TrustedTime
from node.server.mesh_ca.authority import MeshCa
from node.server.storage import ServerStorage
from raftstate.model.rows.acl import Token
from raftstate.state.cluster_keys import key_state
from raftstate.state.commands import Command
from raftstate.state.machine import StateMachine
from raftstate.state.store import Store
from raftstate.transport.link import server_address

# Writes, the feature level and the leader's duties call each other. A lambda looks up one that is created later.
# ruff: noqa: PLW0108


class ServerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """What the node's process gives to its server."""

    admission: HostAdmission = msgspec.field(default_factory=HostAdmission)
    agent_tokens: AgentTokens | None = None
    is_dev: bool = False
    on_heartbeat: Callable[[Versions], None] = lambda versions: None
    on_failure: Callable[[BaseException], None] = lambda error: None
    data_dir_locked_at: float | None = None
    """A `boot_clock` time; see `RaftCore`."""


class ServerCore:
    """The parts of a server on which all its subjects are built."""

    def __init__(
        self,
        config: ClusterConfig,
        node: NodeConfig,
        storage: ServerStorage,
        options: ServerOptions,
        *,
        federation: Callable[[], Federation],
        replication: Callable[[], Replication],
    ) -> None:
        """``federation`` and ``replication`` return the two subjects that the core calls once it runs."""
        self.config = config
        self.node = node
        self.storage = storage
        self.options = options
        self.lifecycle = Lifecycle("server")
        self.limits = ConfiguredLimits(config, node.name, is_server=True)
        self.ring = KeyRing(storage.cluster_key, lambda: key_state(self.store()).active)
        self.secrets = TokenSecrets(self.ring)
        self.gateway_keys = GatewayKeys(self.store, self.secrets)

        self.audit_log = AuditLog(config, node, self.store)
        self.history = Recorder(storage.directory / HISTORY, self.ring, config.history, self.store)
        self._earlier_writes = EarlierWrites(time.time())
        self.consensus = self._make_consensus(federation)
        self.replica = self.consensus.replica
        self.peers = self.consensus.peers
        self.nodes = self.consensus.nodes
        self.trusted_time = TrustedTime(node.data_dir, self.consensus.clocks.median_s)

        self.actions = Actions(self.store, self._apply)
        self.level = FeatureLevel(self.replica, self.peers, self._apply, self._operator, self.actions)
        self.lock_delays = LockDelayTimers(self.replica, lambda command: self.duties.write(command))
        self.recoveries = Recoveries(
            self.replica, lambda command: self.duties.write(command), self._dial_any_cluster, storage.recovery
        )
        self.backend = self._make_backend(federation, replication)
        self.handlers = self.backend.handlers
        self.datacenter = LocalDatacenter(config, self.backend, self._replication_token)
        self.duties: LeaderDuties = self._make_duties()
        self.refusals = self._make_refusals()

        self.tokens = create_token_resolver(config, self.backend) if config.acl_enabled else None
        self.configured_tokens = ConfiguredTokens(self.backend, self.peers, self.tokens)
        self._lockout_turn = asyncio.Lock()
        self.access = self._make_access()
        """Authorizes the calls of client agents; None if ACLs are disabled."""

    # -- for the subjects ------------------------------------------------------------------------------------------

    def store(self) -> Store:
        """Return the replicated state. A snapshot replaces it, so do not keep the result."""
        return self.replica.machine.store

    def is_leading(self) -> bool:
        """Whether this server runs the leader's duties."""
        return self.duties.leading

    def access_defaults(self) -> AccessDefaults:
        """Return the default policies of the current configuration."""
        return access_defaults(self.config, is_server=True)

    def is_secondary(self) -> bool:
        """Whether this datacenter replicates global objects from another one."""
        return self.datacenter.state.is_secondary

    def proxy_environment(self) -> dict[str, str]:
        """Return the proxy variables for a request to an identity provider, an ACME server or Vault."""
        domains = self.config.dns_domain, self.config.dns.alt_domain
        return proxy_variables(domains)

    async def apply_acl_write(self, command: Command, *, request_id: str | None = None) -> Applied:
        """Apply a write that may change ACLs; see `node.server.acl_management.lockout`."""
        await self.configured_tokens.require_revocable(command)
        return await apply_unless_lockout(
            self.backend, self.config.datacenter, self._lockout_turn, command, request_id=request_id
        )

    async def query_leader(self, query: str, params: dict[str, Any]) -> Any:
        """Read the leader's state, as builtins."""
        return (await self.backend.query(query, params)).value

    async def query_locally(self, query: str, params: dict[str, Any]) -> Any:
        """Read this server's state, as builtins, without waiting."""
        result = self.backend.reads.query(query, params)
        return msgspec.to_builtins(result.value, builtin_types=(bytes,))

    # -- construction ----------------------------------------------------------------------------------------------

    def _make_consensus(self, federation: Callable[[], Federation]) -> ServerConsensus:
        audit_logs = [self.audit_log] if self.audit_log.enabled else []
        return ServerConsensus(
            self.node,
            self.storage,
            StateMachine(self.history, self._earlier_writes, *audit_logs),
            timeout_multiplier=self.limits.raft_multiplier,
            rejection_reason=lambda server, level: self.level.rejection_reason(server, level),
            on_cluster_id=lambda: federation().use_cluster_id(),
            on_failure=self.options.on_failure,
            data_dir_locked_at=self.options.data_dir_locked_at,
        )

    def _make_backend(
        self, federation: Callable[[], Federation], replication: Callable[[], Replication]
    ) -> ServerBackend:
        replica = self.replica
        datacenter = self.config.datacenter
        unreachable = self.consensus.transport.unreachable
        route = LeaderRoute(replica, self.peers, unreachable=unreachable, datacenter=datacenter)
        reads = StoreReads(replica.machine, replica.watches, lambda: replica.applied_index)
        writes = self._make_writes(route, replication)
        authority = self._make_authority(reads, writes)
        return ServerBackend(
            replica,
            route,
            reads,
            writes,
            authority,
            self._make_handlers(route, authority),
            remote=lambda: federation().backends,
            node=self.node.name,
            datacenter=datacenter,
            has_own_data=self.storage.has_data,
            host_id=host_id_of_file(self.storage.files.cert(replica.id)),
        )

    def _make_writes(self, route: LeaderRoute, replication: Callable[[], Replication]) -> ServerWrites:
        return ServerWrites(
            self.replica,
            route,
            self.level,
            Admission(self.store, KeyAdmission(self.store, self.gateway_keys)),
            self.audit_log.events.actors,
            authorize=self._authorize_write if self.config.acl_enabled else None,
            before_lock=self.lock_delays.before_lock,
            forwarder_for=lambda command_name: replication().forwarder_for(command_name),
            on_session_renewed=lambda session: self.duties.session_renewed(session),
            is_session_live=lambda session: self.duties.is_session_live(session),
        )

    def _make_authority(self, reads: StoreReads, writes: ServerWrites) -> MeshCa:
        config = self.config
        return MeshCa(
            datacenter=config.datacenter,
            trust_domain=config.trust_domain,
            ring=self.ring,
            leaf_ttl_s=config.leaf_ttl_s,
            run_query=reads.run_any_query,
            instance_of=lambda host, instance: self.store().services.rows.get((host, instance)),
            apply=writes.apply,
            require_agreed_clock=self.consensus.clocks.require_agreed_clock,
            domains=(config.dns_domain, config.dns.alt_domain),
        )

    def _make_handlers(self, route: LeaderRoute, authority: MeshCa) -> OperatorHandlers:
        return OperatorHandlers(
            self.replica,
            route,
            authority,
            self.consensus.faults,
            self.level,
            self.audit_log.events,
            self.recoveries,
            health=lambda: self.nodes.health(self.duties.stable_since(), self.consensus.monitor.stalled()),
            autopilot=self.nodes.autopilot_settings,
            names=self.nodes.server_names,
            dead_servers=lambda: self.duties.dead_servers,
        )

    def _make_duties(self) -> LeaderDuties:
        config = self.config
        return LeaderDuties(
            self.backend,
            self.replica,
            self.backend.authority,
            config.liveness,
            require_agreed_clock=self.consensus.clocks.require_agreed_clock,
            trusted_time=self.trusted_time.now,
            actions=self.actions,
            elections=Elections(self.replica, self.consensus.peers, self._earlier_writes),
            responds_to_others=self.consensus.responds_to_others,
            is_secondary=self.is_secondary,
            is_throwaway=self._is_throwaway(),
            first_token=self._first_token(),
        )

    def _first_token(self) -> Token | None:
        return initial_management_token(self.config, self.backend.host_id, self.replica.id, self.secrets.seal)

    def use_management_secret(self, secret: str) -> None:
        """Stop using the previous content of ``acl_token_file``. Raises PkiError."""
        if self.tokens is not None and self.tokens.set_management_secret(secret):
            self.duties.first_token = self._first_token()
            self.configured_tokens.has_changed.set()

    def _is_throwaway(self) -> bool:
        return is_local_cluster(self.config) or self.options.is_dev

    def _make_refusals(self) -> HostRefusals:
        return HostRefusals(
            self.node.name,
            self.store,
            self.consensus.cluster_id,
            is_caught_up=lambda: self.backend.lag.may_serve,
            has_acls=self.config.acl_enabled,
            is_throwaway=self._is_throwaway(),
        )

    async def _dial_any_cluster(self, address: str) -> ClientConnection:
        context = self.consensus.discovery.context
        blocked = self.consensus.faults.blocks
        return await dial(server_address(address), context, self.config.datacenter, blocked=blocked)

    def _make_access(self) -> RpcAuthorizer | None:
        if self.tokens is None:
            return None
        return RpcAuthorizer(
            self.tokens,
            LocalRows(self.query_locally, self.store),
            key_list_policy=self.config.acl_key_list_policy,
        )

    def _authorize_write(self, request: ApplyRequest, write: Write, confirmed: TokenVersions) -> Awaitable[bytes]:
        assert self.access is not None
        return write_if_authorized(self.access, self.audit_log.events, request, write, confirmed)

    def _apply(self, command: Command) -> Awaitable[Applied]:
        return self.backend.apply(command)

    def _operator(self, name: str, params: dict[str, Any]) -> Awaitable[Any]:
        return self.backend.operator(name, params)

    def _replication_token(self) -> str:
        tokens = self.options.agent_tokens
        return tokens.replication_secret() if tokens is not None else ""
