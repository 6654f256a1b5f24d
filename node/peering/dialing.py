"""Opens a TLS connection to a peer's servers, directly or through mesh gateways.

The SNI always names the peer's servers. A gateway routes by it, and a server ignores it.
"""

from __future__ import annotations

import ssl

from node.errors import Unreachable
from node.rpc.client import Handshake, handshake
from raftstate.model.mesh_gateway import SERVERS_ROUTE, HostPort, RoutedName, cluster_label
from raftstate.model.peering import PeerDescription
from raftstate.transport.link import server_address

DIAL_TIMEOUT_S = 3.0


async def dial_peer(
    peer: PeerDescription, address: str, gateway: HostPort | None, context: ssl.SSLContext, protocol: str
) -> Handshake:
    """Connect through one of this cluster's gateways, if given. As in Consul, fall back to the peer's ``address``.

    Raises Unreachable.
    """
    sni = RoutedName(SERVERS_ROUTE, cluster_label(peer.trust_domain, peer.datacenter)).server_name()

    async def connect(to: HostPort) -> Handshake:
        return await handshake(to, context, peer.datacenter, timeout_s=DIAL_TIMEOUT_S, protocol=protocol, sni=sni)

    if gateway is None:
        return await connect(server_address(address))
    try:
        return await connect(gateway)
    except Unreachable as through_gateway:
        try:
            return await connect(server_address(address))
        except Unreachable as directly:
            raise Unreachable(f"through the mesh gateway: {through_gateway}; directly: {directly}") from None
