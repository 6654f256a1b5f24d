"""Dials a peer's servers, and limits both ends of a connection more tightly than between a cluster's own nodes.

The SNI always names the peer's servers. A mesh gateway routes by it, and a server ignores it.
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import override

from node.backend.rpc.client import ClientConnection, Handshake, handshake
from node.backend.rpc.connection import FrameConnection
from node.backend.rpc.frames import BadFrame, Frame, Request
from node.backend.rpc.methods import Methods
from node.backend.rpc.server import ServerConnection
from node.errors import Unreachable
from node.security.tls.contexts import Peer
from node.tasks import Tasks
from raftstate.model.rows.mesh_gateway import SERVERS_ROUTE, HostPort, RoutedName, cluster_label
from raftstate.model.rows.peering import PeerDescription
from raftstate.transport.link import server_address

RESULT_BYTES_MAX = 16 * 1024 * 1024
RESULT_BYTES_PER_S = 32 * 1024 * 1024
REQUEST_BYTES_MAX = 4 * 1024
REQUEST_BYTES_PER_S = 256 * 1024
CALLS_MAX = 4096
"""Calls and watches in progress on one connection."""
DIAL_TIMEOUT_S = 3.0


class _ReadLimit:
    """Pauses a connection for the rest of a second in which it has received too much."""

    def __init__(self, connection: FrameConnection, bytes_per_s: int) -> None:
        self._connection = connection
        self._bytes_per_s = bytes_per_s
        self._loop = asyncio.get_running_loop()
        self._left = 0
        self._until = 0.0

    def count(self, size: int) -> None:
        now = self._loop.time()
        if now >= self._until:
            self._left = self._bytes_per_s
            self._until = now + 1.0
        was_left = self._left
        self._left = self._left - size
        if self._left < 0 <= was_left:
            self._connection.pause_reading()
            self._loop.call_at(self._until, self._connection.resume_reading)


class ImportConnection(ClientConnection):
    """Sends requests to a peer."""

    def __init__(
        self,
        peer: Peer,
        *,
        blocked: Callable[[str], bool] = lambda node: False,
        on_end: Callable[[ClientConnection], None] = lambda connection: None,
    ) -> None:
        super().__init__(peer, blocked=blocked, on_end=on_end, bytes_max=RESULT_BYTES_MAX, paced=True)
        self._limit = _ReadLimit(self, RESULT_BYTES_PER_S)

    @override
    def data_received(self, data: bytes) -> None:
        self._limit.count(len(data))
        super().data_received(data)


class ExportConnection(ServerConnection):
    """Serves a peer's requests."""

    def __init__(
        self,
        peer: Peer,
        methods: Methods,
        tasks: Tasks,
        *,
        blocked: Callable[[str], bool],
        on_end: Callable[[ServerConnection], None],
    ) -> None:
        super().__init__(
            peer,
            methods,
            tasks,
            inflight_max=CALLS_MAX,
            blocked=blocked,
            on_end=on_end,
            bytes_max=REQUEST_BYTES_MAX,
            paced=True,
        )
        self._limit = _ReadLimit(self, REQUEST_BYTES_PER_S)

    @override
    def data_received(self, data: bytes) -> None:
        self._limit.count(len(data))
        super().data_received(data)

    @override
    def frame_received(self, frame: Frame) -> None:
        """See ServerConnection.frame_received. No method takes an upload, so none is buffered."""
        if isinstance(frame, Request) and frame.upload:
            raise BadFrame("a peer may not upload")
        super().frame_received(frame)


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
