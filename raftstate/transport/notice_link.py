"""A link for stall notices (`raftstate.raft.stalls`): the event loop opens it, and another thread sends on it.

An asyncio transport belongs to its loop, so this is a plain socket with its own TLS state. The peer receives on it
as on any Raft link.
"""

import asyncio
import socket
import ssl
import threading
from contextlib import suppress
from typing import Any

ALPN_NOTICES = "lictor-stall-notices/1"
READ_BYTES = 16 << 10
_TCP_OPTIONS = {"TCP_NODELAY": 1, "TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
"""The link is silent for months, so only keep-alives show that it is broken, and keep it open in firewalls."""


class NoticeLink:
    """A send-only TLS connection to a socket address."""

    def __init__(self, address: tuple[Any, ...], context: ssl.SSLContext) -> None:
        self._address = address
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing)
        """The event loop must not use it once another thread may send."""
        self._socket = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        self._lock = threading.Lock()
        """Keeps the descriptor from being closed and reused during a send."""

    async def connect(self) -> None:
        """Connect, and complete the TLS handshake. Raises OSError."""
        loop = asyncio.get_running_loop()
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if hasattr(socket, name):
                self._socket.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        await loop.sock_connect(self._socket, self._address)
        while not self._continue_handshake():
            await loop.sock_sendall(self._socket, self._outgoing.read())
            if not (data := await loop.sock_recv(self._socket, READ_BYTES)):
                raise ConnectionResetError("it closed the link")
            self._incoming.write(data)
        await loop.sock_sendall(self._socket, self._outgoing.read())

    def _continue_handshake(self) -> bool:
        """Return whether the handshake is complete."""
        try:
            self.tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    async def until_broken(self) -> None:
        """Wait for the end of the connection. May raise OSError."""
        while await asyncio.get_running_loop().sock_recv(self._socket, READ_BYTES):
            pass

    async def shut_down(self) -> None:
        """End a link that was not used, as TLS prescribes, so that the peer logs no error. May raise OSError."""
        with suppress(ssl.SSLWantReadError):
            self.tls.unwrap()
        await asyncio.get_running_loop().sock_sendall(self._socket, self._outgoing.read())
        await self.until_broken()

    def send(self, data: bytes) -> None:
        """Send without blocking, from any thread. If that fails, the link breaks."""
        with self._lock:
            with suppress(OSError):
                self.tls.write(data)
                record = self._outgoing.read()
                if self._socket.send(record) == len(record):
                    return
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket."""
        with self._lock:
            self._socket.close()
