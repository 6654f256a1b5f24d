"""A server's entry point to peering. Until the cluster has a peering, it runs no task and loads no other module."""

import asyncio
from collections.abc import Callable
from functools import cached_property

from node.backend.protocol.peering_rpcs import (
    Establish,
    GeneratedToken,
    GenerateToken,
    GetPeerLinks,
    PeerLinkStatus,
    RemovePeering,
)
from node.backend.protocol.wire import PEERING_EXCHANGE
from node.backend.rpc.listener import LinkEndpoint
from node.backend.rpc.methods import Call, Methods
from node.errors import NoPath, PkiError
from node.multicluster.links.local_cluster import LocalCluster
from node.multicluster.peering.own_cluster import OwnCluster
from node.multicluster.peering.port import PeeringPort
from raftstate.state.peerings import PEERINGS
lazy from node.multicluster.peering.establishing import Establishing
lazy from node.multicluster.peering.importing import Imports
lazy from node.multicluster.peering.links import OtherServers, PeerLinks


class PeeringService:
    """Cluster peering on one server."""

    def __init__(self, local: LocalCluster, joining: Methods, other_servers: OtherServers) -> None:
        """``joining``: the methods for callers without a certificate."""
        self.port = PeeringPort(local, self.endpoint)
        self._own = OwnCluster(local, lambda: self.port.number)
        self._other_servers = other_servers
        self._links: PeerLinks | None = None
        self._is_running = False
        self._unsubscribe: Callable[[], None] = lambda: None
        joining.add(PEERING_EXCHANGE, self._accept)

    def start(self) -> None:
        """Follow the peerings table."""
        loop = asyncio.get_running_loop()
        self._is_running = True

        def on_change() -> None:
            loop.call_soon(self.sync)

        self._unsubscribe = self._own.local.replica.watches.listen([PEERINGS], on_change)
        self.sync()

    async def stop(self) -> None:
        """Close all links."""
        self._is_running = False
        self._unsubscribe()
        await self.port.close()
        if (links := self._links) is not None:
            self._links = None
            await links.close()

    def sync(self) -> None:
        """Follow a change of the peerings, or of this server's certificate."""
        if self._is_running and self._links is None and (self._own.rows() or self._own.tombstones()):
            self._links = PeerLinks(self._own, self._other_servers)
        if self._links is not None:
            self._links.sync()

    @cached_property
    def _establishing(self) -> Establishing:
        return Establishing(self._own)

    async def _accept(self, call: Call) -> bytes:
        return await self._establishing.accept(call)

    # -- for the rest of the server ----------------------------------------------------------------------------------

    async def connection(self, cluster: str) -> Imports:
        """See `PeerLinks.connection`."""
        if self._links is None:
            self.sync()
        if self._links is None:
            raise NoPath.unknown(cluster)
        return await self._links.connection(cluster)

    def endpoint(self, origin: str) -> LinkEndpoint:
        """See `PeerLinks.endpoint`."""
        if self._links is None:
            raise PkiError("it is a server of another cluster, and this one has no peerings")
        return self._links.endpoint(origin)

    def without_node_ca(self) -> list[str]:
        """See `PeerLinks.without_node_ca`."""
        return [] if self._links is None else self._links.without_node_ca()

    # -- operator RPCs -----------------------------------------------------------------------------------------------

    async def generate_token(self, request: GenerateToken) -> GeneratedToken:
        """See `Establishing.generate_token`."""
        return await self._establishing.generate_token(request)

    async def establish(self, request: Establish) -> None:
        """See `Establishing.establish`."""
        await self._establishing.establish(request)
        await self._own.current_rows()  # so that the caller's next read finds the peer

    async def remove(self, request: RemovePeering) -> None:
        """See `Establishing.remove`."""
        await self._establishing.remove(request)

    async def links(self, request: GetPeerLinks) -> dict[str, PeerLinkStatus]:
        """See `PeerLinks.statuses`."""
        return {} if self._links is None else self._links.statuses()
