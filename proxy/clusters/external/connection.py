"""A connection to an external service that is still being established."""

import asyncio
import ssl
from typing import Any, cast, override

from proxy.channels.socket_channel import SocketChannel
from proxy.clusters.external.host import ConnectedSocket
from proxy.net.channel import READ_LIMIT_BYTES
from proxy.net.poller import Poller
from proxy.net.protocol import Transport, TransportProtocol
from proxy.net.resolved_names import requested_host
from proxy.net.tcp import TcpTransport
from proxy.net.tls import TlsTransport

SNI_TIMEOUT_S = 0.5
"""How long to wait for an optional TLS ClientHello: in some protocols the server speaks first."""


class PendingConnection(TransportProtocol):
    """Acts as the channel's transport while connecting, and buffers what the caller sends meanwhile."""

    def __init__(self, app: SocketChannel, poller: Poller) -> None:
        self._app, self._poller = app, poller
        self._buffered: list[bytes] = []
        self._size = 0
        self._ended = False
        """Whether the caller has half-closed the connection."""
        self._received = asyncio.Event()
        """Set when the caller has sent more data."""
        self.task: asyncio.Task[None] | None = None
        """The task that connects."""
        app.transport = cast(Transport, self)

    async def read_host(self, *, required: bool) -> str:
        """Return the TLS SNI or the ``Host`` header in the caller's first bytes; empty if there is none.

        Unless it is ``required``, wait at most :data:`SNI_TIMEOUT_S`.
        """
        try:
            async with asyncio.timeout(None if required else SNI_TIMEOUT_S):
                while (name := requested_host(b"".join(self._buffered))) is None:
                    if self._ended or self._size > READ_LIMIT_BYTES:
                        break
                    self._received.clear()
                    await self._received.wait()
        except TimeoutError:
            return ""
        return name or ""

    def use_plain(self, connected: ConnectedSocket) -> None:
        """Give the channel a plaintext connection. Raises OSError."""
        TcpTransport(self._poller, self).accepted(connected.sock.detach(), connected.address[1])

    async def use_tls(
        self,
        connected: ConnectedSocket,
        context: ssl.SSLContext,
        server_name: str,
        session: ssl.SSLSession | None,
    ) -> Any:
        """Give the channel the connection after a TLS handshake, and return the ``SSLObject``. Raises OSError."""
        tls = TlsTransport(self._poller, self, context, server=False, server_name=server_name, session=session)
        tls.accepted(connected.sock.detach(), connected.address[1])
        await tls.handshake()
        return tls.get_extra_info("ssl_object")

    def fail(self, error: OSError) -> None:
        """Report to the call that connecting has failed."""
        app = self._app
        self.release()
        app.connect_failed(error)

    def release(self) -> None:
        """Break the reference cycle with the channel."""
        del self._app

    # TransportProtocol

    @override
    def connection_made(self, transport: Any) -> None:
        app = self._app
        transport.set_protocol(app)
        app.connection_made(transport)
        for data in self._buffered:
            transport.write(data)
        if self._ended:
            transport.write_eof()
        if self._size > READ_LIMIT_BYTES:
            app.resume_writing()

    # Transport: called by the channel

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Buffer what the caller sends."""
        previous_size = self._size
        self._buffered.append(bytes(data))
        self._size += len(data)
        if previous_size <= READ_LIMIT_BYTES < self._size:
            self._app.pause_writing()
        self._received.set()

    def write_eof(self) -> None:
        """Record that the caller has half-closed the connection."""
        self._ended = True
        self._received.set()

    def is_closing(self) -> bool:
        """Always true, because there is no socket to pause yet."""
        return True

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """No socket information is available while connecting."""
        return default

    def abort(self) -> None:
        """Stop connecting."""
        if self.task is not None:
            self.task.cancel()

    close = abort
