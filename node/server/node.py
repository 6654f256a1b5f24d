"""A server: the list of its subjects, and the order in which it starts and stops.

It is built in three layers: `storage`, `consensus` and `core`. Each subject then adds its RPCs, jobs and shutdown to
the core, in the `install` module of its folder.
"""

import asyncio
import logging
from contextlib import AsyncExitStack
from typing import Any

from node.backend.rpc.listener import Listener
from node.config.settings import ClusterConfig, NodeConfig
from node.multicluster.federation.server import Federation
from node.multicluster.replication.service import Replication
from node.server.acl_management.install import install as install_acl_management
from node.server.backend.install import install as install_backend
from node.server.core import ServerCore, ServerOptions
from node.server.duties.install import install as install_duties
from node.server.enforcement.install import install as install_enforcement
from node.server.history.install import install as install_history
from node.server.hosts.install import install as install_hosts
from node.server.keys.install import install as install_keys
from node.server.lineage.install import install as install_lineage
from node.server.membership.install import install as install_membership
from node.server.mesh_ca.install import install as install_mesh_ca
from node.server.migration.install import install as install_migration
from node.server.multicluster.install import install as install_multicluster
from node.server.ports import ServerPorts
from node.server.rpc.install import install as install_rpc
from node.server.storage import ServerStorage, open_storage
from node.server.traffic.install import install as install_traffic
from raftstate.errors import RaftError

log = logging.getLogger("lictor.server")


async def open_server(config: ClusterConfig, node: NodeConfig, options: ServerOptions | None = None) -> ServerNode:
    """Open a server's data, and return the server for `start`. Raises NodeError, DataDamaged, RaftError."""
    return ServerNode(config, node, await open_storage(config, node), options or ServerOptions())


class ServerNode:
    """One server of the cluster. `await start()`, then use `backend`; `await stop()` transfers leadership first."""

    def __init__(
        self, config: ClusterConfig, node: NodeConfig, storage: ServerStorage, options: ServerOptions
    ) -> None:
        core = ServerCore(
            config, node, storage, options, federation=lambda: self.federation, replication=lambda: self.replication
        )

        install_backend(core)
        install_membership(core)
        install_lineage(core)
        install_history(core)
        install_acl_management(core)
        self.external = install_duties(core)
        self.mesh = install_traffic(core)
        install_enforcement(core)
        self.migration_worker = install_migration(core)
        hosts = install_hosts(core, lambda: self.listener.connections, self._use_renewed_certificate)
        self.keys = install_keys(core, hosts)
        install_mesh_ca(core, self.keys)
        self.rpc = install_rpc(core, hosts, self.external, lambda: self.listener.is_overloaded)
        peering, federation, replication = install_multicluster(core, hosts, self.rpc.methods)
        self._ports = ServerPorts(core, hosts, self.rpc.methods, peering, federation)

        self.core = core
        self.hosts = hosts
        self.node = node
        self.backend = core.backend
        self.replica = core.replica
        self.duties = core.duties
        self.nodes = core.nodes
        self.level = core.level
        self.faults = core.consensus.faults
        self.limits = core.limits
        self.certificates = hosts.certificates
        self.renewal = hosts.renewal
        self.node_warnings = hosts.warnings
        self.peering = peering
        self.federation: Federation = federation
        self.replication: Replication = replication
        self.listener: Listener = self._ports.listener
        self._started = AsyncExitStack()
        self._running = False
        """Whether startup has completed."""

    async def start(self) -> None:
        """Start the listener, Raft and the subjects. Raises NodeError, DataDamaged, RaftError, OSError."""
        core = self.core
        node = self.node
        try:
            await self.listener.start(node.bind_address, node.rpc_port, node.second_bind_address)
        except OSError:
            await asyncio.to_thread(core.storage.journal.close)
            raise
        # The parts stop in reverse order, the replica before its connections.
        self._started.push_async_callback(core.consensus.close)
        self._started.push_async_callback(self.listener.close)
        self._started.push_async_callback(core.lifecycle.clean_up)
        core.audit_log.start()  # it records what Raft applies
        await core.consensus.start(self._started)
        await core.lifecycle.start(self._started)
        self._running = True
        log.info("server: %s is listening for its peers at %s", node.name, node.rpc_endpoint)

    async def hand_over(self, timeout_s: float) -> None:
        """Transfer leadership to another server if this one is the leader. Requests are still served."""
        if not self._running or self.replica.failure is not None or not self.replica.is_leader:
            return
        try:
            if len(self.replica.members()) < 2:
                return
            await self.replica.membership.hand_over(timeout_s=timeout_s)
        except RaftError as error:
            log.warning("server: stopping without a transfer of leadership: %s", error)

    async def stop(self) -> None:
        """Transfer leadership, then close everything. Also works after a partial start."""
        self._running = False
        await self._started.aclose()

    def reload(self, config: ClusterConfig) -> None:
        """Apply a changed configuration."""
        self.core.config = config
        self.core.consensus.reload(config)

    def is_secured(self) -> bool:
        """Whether this server's keys no longer derive from ``encrypt``."""
        return bool(self.keys.state.secure_step) or self.certificates.was_rotated()

    def has_leader(self) -> bool:
        """Whether this server knows a leader."""
        return self.replica.leader is not None

    def look_for_servers_at(self, addresses: list[str]) -> None:
        """Also try these addresses while there is no leader."""
        self.core.consensus.directory.discovered = addresses

    def server_sockets(self) -> dict[str, Any]:
        """Return the socket on which this server sends Raft messages to each other one, by node name."""
        sockets = self.core.consensus.transport.sockets()
        names = self.nodes.server_names() if sockets and self.replica.started else {}
        return {names.get(server, server): sock for server, sock in sockets.items()}

    def _use_renewed_certificate(self) -> None:
        self.core.consensus.use_renewed_certificate()
        self._ports.use_renewed_certificate()
        self.federation.use_renewed_certificate()
        self.peering.sync()
        self.certificates.save_key()
        if self.certificates.take_ended_leak():
            for connection in self.listener.connections:  # any of them may have a forged certificate
                connection.abort()
