"""This cluster as its peers see it, and its stored peerings."""

from __future__ import annotations

import random
import ssl
from collections.abc import Callable

from msgspec.structs import replace

from node.errors import NoLeader
from node.federation.local_cluster import LocalCluster
from node.tls.contexts import ALPN_LINK, ALPN_LINK_FROM, TlsFiles, link_context
from raftstate.model.address import host_port
from raftstate.model.link import SERVERS_MAX
from raftstate.model.mesh_gateway import HostPort, usable
from raftstate.model.peering import PeerDescription, Peering
from raftstate.state import certificate_authority as ca
from raftstate.state.commands import SetPeering
from raftstate.state.peering_routes import link_gateways
from raftstate.state.peerings import DeletedPeerings, Peerings


class OwnCluster:
    """What the parts of peering share on one server."""

    def __init__(self, local: LocalCluster) -> None:
        self.local = local

    def rows(self) -> dict[str, Peering]:
        """Return the peerings by name."""
        return self.local.store().of(Peerings).rows

    def tombstones(self) -> dict[str, Peering]:
        """Return the deleted peerings whose peer has not been told yet, by ID."""
        return self.local.store().of(DeletedPeerings).rows

    async def current_rows(self) -> dict[str, Peering]:
        """Return `rows` once this server has caught up with the leader. Raises NodeError."""
        await self.local.backend.query("peering.get", {"name": ""})
        await self.local.backend.query("peering.get", {"name": ""}, mode="stale")  # waits for the leader's index
        return self.rows()

    async def write(self, row: Peering, replaced: Peering | None) -> bool:
        """Store a peering; return False if its row is no longer ``replaced``. Raises NodeError."""
        command = SetPeering(replace(row, create_index=0, modify_index=0), replaced.modify_index if replaced else 0)
        return bool((await self.local.backend.apply(command)).unwrap())

    async def update(self, row: Peering, change: Callable[[Peering], Peering]) -> None:
        """Change a peering, unless it has been deleted or established again since. Raises NodeError."""
        while True:
            old = (await self.current_rows()).get(row.name)
            if old is None or (old.id, old.peer_id) != (row.id, row.peer_id) or not old.is_established:
                return
            if (new := change(old)) == old or await self.write(new, old):
                return

    def describe(self, row: Peering) -> PeerDescription:
        """Return this cluster's description for a peer. Raises NoLeader while the cluster is still forming."""
        own, trust_domain = self.local.describe(), ca.roots(self.local.store()).value.trust_domain
        if not trust_domain:
            raise NoLeader("No cluster leader: the mesh CA has not been created yet; try again in a moment")
        gateways = tuple(sorted({host_port(*item.wan) for item in link_gateways(self.local.store())}))[:SERVERS_MAX]
        servers = tuple(item.address for item in own.servers)
        addresses = () if row.dials else row.external_addresses or gateways or servers
        return PeerDescription(own.name, trust_domain, own.node_ca, addresses, own.dialable)

    def outgoing_gateway(self) -> HostPort | None:
        """Return a mesh gateway through which to dial peers; None if they are dialed directly."""
        gateways = usable(tuple(link_gateways(self.local.store())))
        return random.choice(gateways).lan if gateways else None

    def context(self, peer: PeerDescription, origin: str = "") -> ssl.SSLContext:
        """Return a context that trusts only this peer's node CAs. Raises PkiError.

        ``origin``: the ALPN value with which an outgoing connection names its peering; empty for incoming ones.
        """
        protocols = [ALPN_LINK, ALPN_LINK_FROM + origin] if origin else [ALPN_LINK]
        files = TlsFiles(self.local.config.tls_dir)
        return link_context(files, self.local.replica.id, peer.node_ca, protocols, incoming=not origin)
