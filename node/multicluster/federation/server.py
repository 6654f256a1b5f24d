"""A server's entry point to federation. Until the cluster has a link, it runs no task and loads no other module."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing
from functools import cached_property, partial
from typing import TYPE_CHECKING

from node.backend.protocol import wire
from node.backend.protocol.operator_rpcs import FederationStatus, GetFederation, JoinWan, Removal, RemoveDatacenter
from node.backend.rpc.client import ClientConnection
from node.backend.rpc.listener import LinkEndpoint
from node.backend.rpc.methods import Call, Methods, Streaming, Unary
from node.errors import NoPath, PkiError
from node.jobs import ServerJob
from node.multicluster.links.local_cluster import LocalCluster, PrimaryRole
from node.tasks import Tasks
from raftstate.model.values.clusters import peer_of
from raftstate.state.links import LINKS
lazy from node.multicluster.federation.links import Links
lazy from node.multicluster.federation.wan_join import WanJoin
lazy from node.multicluster.links.relay import Relay
lazy from node.multicluster.links.watches import RemoteConnection

if TYPE_CHECKING:
    from node.multicluster.links.backend import RemoteBackends

PeerRoute = Callable[[str], Awaitable["RemoteConnection"]]
"""Returns the connection for reading from ``peer:NAME``. Raises NoPath."""


class _ServerRoute:
    """The `Route` of a server: its links to datacenters and to peers."""

    relay_s = 0.0

    def __init__(self, links: Callable[[], Links], to_peer: PeerRoute) -> None:
        self._links = links
        self._to_peer = to_peer

    async def connection(self, datacenter: str, timeout_s: float) -> RemoteConnection:
        """See Route.connection."""
        return await (self._to_peer(datacenter) if peer_of(datacenter) else self._links().connection(datacenter))

    def bulk_connection(self, datacenter: str) -> AbstractAsyncContextManager[ClientConnection]:
        """See Route.bulk_connection."""
        return self._links().bulk_connection(datacenter)


class Federation:
    """Federation on one server."""

    def __init__(self, local: LocalCluster, joining: Methods, to_peer: PeerRoute, role: PrimaryRole) -> None:
        """``joining``: the methods for callers without a certificate."""
        self.local = local
        self._role = role
        self._route = _ServerRoute(lambda: self._links, to_peer)
        self._link_methods = Methods()
        self._tasks = Tasks("federation")
        self._started_links: Links | None = None
        self._is_stopped = False
        self._unsubscribe: Callable[[], None] = lambda: None
        local.methods.add(wire.REMOTE, self._relay_call)
        local.methods.add_stream(wire.REMOTE_STREAM, self._relay_stream)
        joining.add(wire.LINK_HELLO, self._hello)
        joining.add(wire.LINK_JOIN, self._accept_join)

    def start(self) -> None:
        """Follow the links table, and join the configured datacenters. Raises PkiError for an unusable key file."""
        loop = asyncio.get_running_loop()
        settings = self.local.config.federation

        def on_change() -> None:
            loop.call_soon(self._sync)

        self._unsubscribe = self.local.replica.watches.listen([LINKS], on_change)
        self._sync()
        if settings.key_file or settings.retry_join:
            joins = self._joins
            if settings.retry_join:
                self._tasks.start_job(ServerJob.WAN_JOIN, partial(joins.retry_join, lambda: self._links.all_up))

    async def stop(self) -> None:
        """Close all links."""
        self._is_stopped = True
        self._unsubscribe()
        await self._tasks.close()
        if "backends" in vars(self):
            await self.backends.close()
        if self._started_links is not None:
            await self._started_links.close()

    def _sync(self) -> None:
        rows = self.local.rows()
        if self._is_stopped or not (rows or self._started_links):
            return
        self._links.sync()
        if "_joins" in vars(self):
            self._joins.on_links_changed()

    # -- the parts that are loaded on first use ----------------------------------------------------------------------

    @property
    def _links(self) -> Links:
        if self._started_links is None:
            self._started_links = Links(self.local, self._link_methods)
        return self._started_links

    @cached_property
    def backends(self) -> RemoteBackends:
        """The backends of other datacenters and of peers."""
        from node.backend.acl.host_tokens import catalog_reader_id
        from node.multicluster.links.backend import RemoteBackends

        def vouch(secret: str) -> str:
            return catalog_reader_id(self.local.store(), self.local.config.datacenter, secret)

        return RemoteBackends(self._route, self.local.backend.at, vouch)

    @cached_property
    def _relay(self) -> Relay:
        return Relay(self._route, self.backends)

    @cached_property
    def _joins(self) -> WanJoin:
        return WanJoin(self.local, self._links, self._role)

    async def _hello(self, call: Call) -> bytes:
        return await self._joins.hello(call)

    async def _accept_join(self, call: Call) -> bytes:
        return await self._joins.accept(call)

    async def _relay_call(self, call: Call) -> bytes:
        return await self._relay.call(call)

    async def _relay_stream(self, call: Call) -> AsyncGenerator[bytes]:
        async with aclosing(self._relay.stream(call)) as items:
            async for item in items:
                yield item

    # -- for the rest of the server ----------------------------------------------------------------------------------

    def add_method(self, name: str, method: Unary) -> None:
        """Add a method that only the servers of federated datacenters can call. No ACL token is checked."""
        self._link_methods.add(name, method)

    def add_stream(self, name: str, method: Streaming) -> None:
        """Like `add_method`, for a streaming method."""
        self._link_methods.add_stream(name, method)

    async def connection(self, datacenter: str) -> ClientConnection:
        """Return the connection for calling another datacenter's `add_method` methods. Raises NoPath."""
        if self._started_links is None:
            raise NoPath.unknown(datacenter)
        return await self._started_links.connection(datacenter)

    def endpoint(self, origin: str) -> LinkEndpoint:
        """See `Links.endpoint`."""
        if self._started_links is None:
            raise PkiError("it is a server of another datacenter, and this one is not federated")
        return self._started_links.endpoint(origin)

    def use_cluster_id(self) -> None:
        """Send the cluster ID on new connections, now that it is known.

        The links may already exist: a snapshot restores them before the server learns its cluster ID.
        """
        if self._started_links is not None:
            self._sync()

    def use_renewed_certificate(self) -> None:
        """Present this server's new certificate on new connections."""
        if self._started_links is not None:
            self._started_links.use_renewed_certificate()

    def without_node_ca(self) -> list[str]:
        """See `Links.without_node_ca`."""
        return [] if self._started_links is None else self._started_links.without_node_ca()

    # -- operator RPCs -----------------------------------------------------------------------------------------------

    async def status(self, request: GetFederation) -> FederationStatus:
        """Return this server's links."""
        links = [] if self._started_links is None else self._started_links.statuses()
        config = self.local.config
        return {
            "Datacenter": config.datacenter,
            "Server": self.local.node.name,
            "Links": links,
            "JoinError": self._joins.retry_error() if config.federation.retry_join else "",
            "Dialable": config.federation.dialable,
        }

    async def join(self, request: JoinWan) -> str:
        """Federate with another datacenter; return its name."""
        name = await self._joins.join_now(request)
        await self.local.current_rows()
        self._sync()  # so that the caller's next request finds the link
        return name

    async def remove(self, request: RemoveDatacenter) -> Removal:
        """See `Links.remove`."""
        return await self._links.remove(request.name)
