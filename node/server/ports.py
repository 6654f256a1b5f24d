"""The ports on which a server listens: for RPCs and Raft, for other datacenters, and for peers."""

import hashlib

from node.backend.rpc.listener import JoinEndpoint, LinkEndpoint, Listener
from node.backend.rpc.methods import Methods
from node.host.paths import exists
from node.multicluster.federation.server import Federation
from node.multicluster.peering.server import PeeringService
from node.security.tls.contexts import PEERING_ORIGIN, joining_context, server_context
from node.security.tls.expiry import read_certificates
from node.server.core import ServerCore
from node.server.hosts.install import Hosts
from node.server.membership.wan_port import WanPort


class ServerPorts:
    """The RPC port opens before Raft starts. The other two open with the subjects."""

    def __init__(
        self, core: ServerCore, hosts: Hosts, methods: Methods, peering: PeeringService, federation: Federation
    ) -> None:
        self._files = core.storage.files
        self._id = core.replica.id
        self._certificates = hosts.certificates
        self._peering = peering
        self._federation = federation
        self._wan_port = WanPort(core.config, core.node)
        self.listener = Listener(
            server_context(self._files, self._id),
            core.config.datacenter,
            methods,
            limits=core.config.limits,
            accept_raft=core.consensus.accept,
            blocked=core.consensus.faults.blocks,
            is_banned=hosts.expulsion.is_banned,
            raft_state=core.consensus.monitor.own_state,
            is_restore_pending=lambda: exists(self._files.restore_pending),
            cluster_id=core.consensus.cluster_id,
            joining=self._join_endpoint(),
            renewal_methods=hosts.expired.methods,
            on_connected=hosts.expired.note_use,
            link_endpoint=self._link_endpoint,
        )
        core.consensus.cluster_id_callbacks.append(self.listener.drop_other_clusters)
        core.lifecycle.add_part(start=self._open_link_ports, stop=self._wan_port.close)

    def use_renewed_certificate(self) -> None:
        """Use the renewed certificate for new connections."""
        self.listener.context = server_context(self._files, self._id)
        self.listener.joining = self._join_endpoint()
        self._wan_port.use_certificate(self.listener.joining)
        self._peering.port.use_certificate(self.listener.joining)

    async def _open_link_ports(self) -> None:
        await self._peering.port.open(self._join_endpoint())
        await self._wan_port.open(self.listener.context, self._join_endpoint())

    def _link_endpoint(self, origin: str) -> LinkEndpoint:
        return (self._peering if origin.startswith(PEERING_ORIGIN) else self._federation).endpoint(origin)

    def _join_endpoint(self) -> JoinEndpoint:
        certificate = read_certificates(self._files.cert(self._id))[0]
        self._certificates.certificate_hash = hashlib.sha256(certificate).digest()
        return JoinEndpoint(joining_context(self._files, self._id), self._certificates.joining)
