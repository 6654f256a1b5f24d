"""A call's connection to a service outside of the mesh, from the call's start until a server takes it."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from typing import Any, cast

from proxy.clusters.app_channel import AppChannel
from proxy.clusters.external.tls import name_asked_for
from proxy.net.channel import READ_LIMIT_BYTES
from proxy.net.poller import Poller
from proxy.net.protocol import Transport, TransportProtocol
from proxy.net.tcp import Address, TcpTransport
from proxy.net.tls import TlsTransport

NAME_S = 0.5
"""How long a caller is awaited that may say by TLS which host it calls: in some protocols the server speaks first."""


class OutsideConnection(TransportProtocol):
    """A connection that is being made. To the call's channel it is the transport: it keeps what the caller sends, so
    that each server that is tried gets it from the beginning."""

    def __init__(self, app: AppChannel, poller: Poller) -> None:
        self._app, self._poller = app, poller
        self._kept: list[bytes] = []
        self._size = 0
        self._ended = False
        """Whether the caller has ended its side."""
        self._came = asyncio.Event()
        """Set when the caller has sent more."""
        self._made: asyncio.Future[None] | None = None
        """The outcome of a connection without TLS."""
        self.task: asyncio.Task[None] | None = None
        """What makes the connection."""
        app.transport = cast(Transport, self)

    async def name_asked_for(self, *, needed: bool) -> str:
        """Return the host that the caller names in its TLS handshake; empty if it names none, or says nothing for a
        while where the name is not ``needed``."""
        try:
            async with asyncio.timeout(None if needed else NAME_S):
                while (name := name_asked_for(b"".join(self._kept))) is None and not self._ended:
                    self._came.clear()
                    await self._came.wait()
        except TimeoutError:
            return ""
        return name or ""

    async def connect_by_tls(
        self, addresses: Sequence[Address], context: ssl.SSLContext, name: str, session: ssl.SSLSession | None
    ) -> Any:
        """Connect to the first address that answers, and return the ``SSLObject``. ``name``: that the certificate
        must have. Raises OSError."""
        secure = TlsTransport(self._poller, self, context, server=False, server_name=name, session=session)
        secure.connect(addresses)
        await secure.handshake()
        return secure.get_extra_info("ssl_object")

    async def connect(self, addresses: Sequence[Address]) -> None:
        """Connect to the first address that answers. Raises OSError."""
        made = self._made = asyncio.get_running_loop().create_future()
        plain = TcpTransport(self._poller, self)
        plain.connect(addresses)
        try:
            await made
        except asyncio.CancelledError:
            plain.abort()
            raise
        finally:
            self._made = None
            del made  # it has the error, which refers to this frame

    def fail(self, error: OSError) -> None:
        """Tell the call that there is no connection."""
        app = self._app
        del self._app  # each would keep the other until the garbage collector comes
        app.connect_failed(error)

    # TransportProtocol

    def connection_made(self, transport: Any) -> None:
        app = self._app
        transport.set_protocol(app)
        app.connection_made(transport)
        for data in self._kept:
            transport.write(data)
        if self._ended:
            transport.write_eof()
        if self._size > READ_LIMIT_BYTES:
            app.resume_writing()
        if self._made is not None and not self._made.done():
            self._made.set_result(None)

    def connect_failed(self, error: OSError) -> None:
        if self._made is not None and not self._made.done():
            self._made.set_exception(error)

    # What the channel calls of its transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Keep what the caller sends."""
        before = self._size
        self._kept.append(bytes(data))
        self._size += len(data)
        if before <= READ_LIMIT_BYTES < self._size:
            self._app.pause_writing()
        self._came.set()

    def write_eof(self) -> None:
        """Note that the caller has ended its side."""
        self._ended = True
        self._came.set()

    def is_closing(self) -> bool:
        """True: there is nothing yet whose reading could be paused."""
        return True

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Nothing is known yet."""
        return default

    def abort(self) -> None:
        """Give the connection up."""
        if self.task is not None:
            self.task.cancel()

    close = abort
