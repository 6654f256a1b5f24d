"""This cluster as its peers see it, and its stored peerings."""

import random
import ssl
from collections.abc import Callable

from msgspec.structs import replace

from node.backend.selection.server_names import SERVER_SERVICE
from node.errors import NoLeader
from node.multicluster.links.local_cluster import LocalCluster
from node.security.tls.contexts import ALPN_LINK, ALPN_LINK_FROM, TlsFiles, link_context
from raftstate.model.rows.link import SERVERS_MAX, LinkServer, is_server_address
from raftstate.model.rows.mesh_gateway import HostPort, usable
from raftstate.model.rows.peering import (
    ESTABLISHING,
    INCARNATIONS_MAX,
    OLDER_RELEASE,
    PEERING_PORT_KEY,
    PeerDescription,
    Peering,
)
from raftstate.model.values.address import host_port
from raftstate.state import certificate_authority as ca
from raftstate.state.commands import SetPeering
from raftstate.state.peering_routes import link_gateways
from raftstate.state.peerings import DeletedPeerings, Peerings
from raftstate.transport.link import server_address


def chosen(row: Peering, incarnation: str) -> Peering:
    """Return a peering that was established again with this incarnation, which makes all others copies."""
    new = incarnation or OLDER_RELEASE
    copies = tuple(id for id in (*row.copies, *row.incarnations) if id != new)
    return replace(row, incarnations=(new,), copies=copies[-INCARNATIONS_MAX:])


class OwnCluster:
    """What the parts of peering share on one server."""

    def __init__(self, local: LocalCluster, peering_port: Callable[[], int] = lambda: 0) -> None:
        """``peering_port`` returns this server's open peering port, or 0."""
        self.local = local
        self._peering_port = peering_port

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

    @property
    def incarnation(self) -> str:
        """The ID by which a peer can recognize all of this cluster's servers."""
        return self.local.replica.cluster_id

    def established(self, row: Peering, peer_id: str, remote: PeerDescription, incarnation: str) -> Peering:
        """Return a peering after a token was used with this incarnation of the peer."""
        row = replace(row, state=ESTABLISHING, peer_id=peer_id, remote=remote)
        return chosen(row, incarnation)

    def describe(self, row: Peering) -> PeerDescription:
        """Return this cluster's description for a peer. Raises NoLeader while the cluster is still forming."""
        own = self.local.describe()
        trust_domain = ca.roots(self.local.store()).value.trust_domain
        if not trust_domain:
            raise NoLeader("No cluster leader: the mesh CA has not been created yet; try again in a moment")
        addresses = () if row.dials else row.external_addresses or self.addresses()
        return PeerDescription(own.name, trust_domain, own.node_ca, addresses, own.dialable)

    def addresses(self) -> tuple[str, ...]:
        """Return the addresses that peers dial by default: the mesh gateways or the servers. Raises NoLeader."""
        gateways = tuple(sorted({host_port(*item.wan) for item in link_gateways(self.local.store())}))[:SERVERS_MAX]
        return gateways or tuple(map(self._address_of, self.local.describe().servers))

    def _address_of(self, server: LinkServer) -> str:
        """Return a server's WAN address, with its peering port if it has opened one."""
        host, rpc_port = server_address(server.address)
        if server.name == self.local.replica.id:
            return host_port(host, self._peering_port() or rpc_port)
        node = self.local.server_names().get(server.name, server.name)
        row = self.local.store().services.rows.get((node, SERVER_SERVICE))
        address = "" if row is None else host_port(host, row.meta.get(PEERING_PORT_KEY, ""))
        return address if is_server_address(address) else server.address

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
