"""The control connection between a gateway behind NAT, which dials it, and a gateway of another cluster.

It uses mTLS with the gateways' mesh certificates, and carries frames of `TICKET_BYTES`. The accepting side sends
tickets and heartbeats (all zeros), and the dialing side echoes the heartbeats, which also keep NAT mappings alive.
"""

import asyncio
import socket
import time
from collections.abc import Callable
from typing import Any, override

from proxy.config.configuration import Configuration
from proxy.errors import BadCertificate
from proxy.identity.contexts import HandshakeResult, handshake_result
from proxy.mesh_gateway.greeting import TICKET_BYTES
from proxy.net.poller import Poller
from proxy.net.protocol import Transport, TransportProtocol
from proxy.net.tls import TlsTransport
from raftstate.model.rows.mesh_gateway import RoutedName
from raftstate.model.values.clusters import describe_service

HEARTBEAT = bytes(TICKET_BYTES)
HEARTBEAT_S = 1.0
SILENCE_MAX_S = 5.0
"""A connection on which nothing has arrived for this long is closed."""
HANDSHAKE_TIMEOUT_S = 5.0


class ControlConnection(TransportProtocol):
    """One end of a control connection. ``on_frame`` gets each frame that arrives."""

    def __init__(self) -> None:
        self.on_frame: Callable[[bytes], None] | None = None
        self.handshake: HandshakeResult | None = None
        """Set once the other gateway is authenticated."""
        self.closed = asyncio.Event()
        self._transport: Transport | None = None
        self._buffer = b""
        self._heard_at = time.monotonic()

    @property
    def cluster(self) -> str:
        """The cluster of the other gateway."""
        return self.handshake.identity.cluster if self.handshake is not None else ""

    async def open(self, sock: socket.socket, name: RoutedName, poller: Poller, config: Configuration) -> None:
        """Take over a connection to another gateway, and :meth:`authenticate` it."""
        assert config.material is not None
        context = config.material.client_for(mux=False, http2=False)
        transport = TlsTransport(poller, self, context, server=False, server_name=name.server_name())
        transport.accepted(sock.detach(), ())
        await self.authenticate(transport, config)

    async def authenticate(self, transport: TlsTransport, config: Configuration) -> None:
        """Complete the handshake, and verify the other gateway. Raises OSError or BadCertificate."""
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            await transport.handshake()
        assert config.material is not None
        handshake = config.material.identify(handshake_result(transport.get_extra_info("ssl_object")))
        config.material.check_trusted(handshake, time.time())
        if (error := gateway_error(handshake, config)) is not None:
            raise error
        self.handshake = handshake

    async def run(self, *, sends_heartbeats: bool) -> None:
        """Return when the connection is closed, or has been silent for too long."""
        self.data_received(b"")
        while not self.closed.is_set() and time.monotonic() - self._heard_at < SILENCE_MAX_S:
            if sends_heartbeats:
                self.send(HEARTBEAT)
            try:
                await asyncio.wait_for(self.closed.wait(), HEARTBEAT_S)
            except TimeoutError:
                continue

    def send(self, frame: bytes) -> None:
        """Send a frame. A peer that does not read is disconnected."""
        if self._transport is not None:
            self._transport.write(frame)

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self.on_frame = None
        self.closed.set()
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()

    @override
    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    @override
    def data_received(self, data: bytes) -> None:
        self._heard_at = time.monotonic()
        received, at = self._buffer + data, 0
        while self.on_frame is not None and len(received) - at >= TICKET_BYTES:
            self.on_frame(received[at : at + TICKET_BYTES])
            at += TICKET_BYTES
        self._buffer = received[at:]

    @override
    def pause_writing(self) -> None:
        self.close()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self.close()


def gateway_error(handshake: HandshakeResult, config: Configuration) -> BadCertificate | None:
    """Return why a peer may not hold a control connection; None if it is a registered gateway of a linked cluster."""
    assert config.material is not None
    assert config.self is not None
    if (error := config.material.peer_error(handshake, config.self.trust_domain, config.revoked)) is not None:
        return error
    identity = handshake.identity
    cluster = config.mesh_gateway.clusters.get(identity.cluster)
    gateways = (cluster.gateways or ()) if cluster is not None else ()
    if not any((gateway.service, gateway.id) == (identity.service, identity.instance) for gateway in gateways):
        name = describe_service(f"{identity.service} ({identity.instance})", identity.cluster)
        return BadCertificate("wrong-identity", f"{name} is not a registered mesh gateway of a linked cluster")
    return None
