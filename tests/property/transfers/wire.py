"""A TCP or TLS connection that reads and writes at a given pace, and tells a clean end from a reset."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any

from proxy.net.tcp import LINGER_RESET
from tests.property.transfers.cases import Pace
from tests.support.timing.socket_time import pause


def new_socket(*, small_buffers: bool) -> socket.socket:
    """Return a socket. Small segments also shrink the send buffer at its other end."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if small_buffers:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 * 1024)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 4000)
    return sock


class _Pacer:
    def __init__(self, pace: Pace) -> None:
        self.pace = pace
        self._total = self._unpaid = 0
        self._has_paused = False

    def count(self, size: int) -> None:
        self._total += size
        self._unpaid += size

    async def wait(self) -> None:
        pace = self.pace
        if pace.bytes_per_s and self._unpaid >= pace.piece:
            unpaid, self._unpaid = self._unpaid, 0
            await pause(unpaid / pace.bytes_per_s)
        if pace.pause_s and self._total >= pace.pause_at and not self._has_paused:
            self._has_paused = True
            await pause(pace.pause_s)


class Wire:
    """Reads raise ConnectionError after a reset. A failed write is ignored, as by a client that reads on."""

    def __init__(self, sock: socket.socket, reads: Pace, writes: Pace) -> None:
        self.sock = sock
        self._reads, self._writes = _Pacer(reads), _Pacer(writes)
        self._loop = asyncio.get_running_loop()
        self._buffer = b""
        self._was_reset = False
        self._tls: ssl.SSLObject | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()

    async def start_tls(self, context: ssl.SSLContext, *, server: bool) -> None:
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server, None if server else "shop.example")
        while True:
            try:
                self._tls.do_handshake()
                await self._send(self._outgoing.read())
                return
            except ssl.SSLWantReadError:
                await self._send(self._outgoing.read())
                await self._receive_records()

    # Reading

    async def read(self, limit: int = 1 << 20) -> bytes:
        """Return the next bytes; empty at a clean end."""
        if not self._buffer:
            await self._reads.wait()
            self._buffer = await (self._receive() if self._tls is None else self._decrypt(self._tls))
            self._reads.count(len(self._buffer))
        data, self._buffer = self._buffer[:limit], self._buffer[limit:]
        return data

    async def has_data(self) -> bool:
        self._buffer = await self.read() + self._buffer
        return bool(self._buffer)

    async def read_line(self) -> bytes:
        line = b""
        while not line.endswith(b"\n"):
            data = await self.read()
            if not data:
                raise ConnectionAbortedError("the connection has ended")
            end = data.find(b"\n") + 1 or len(data)
            line, self._buffer = line + data[:end], data[end:] + self._buffer
        return line.rstrip()

    async def discard(self) -> None:
        """Read until the connection ends."""
        with suppress(ConnectionError):
            while await self.read():
                pass

    async def _receive(self) -> bytes:
        data = await self._loop.sock_recv(self.sock, self._reads.pace.piece)
        if not data and self._was_reset:  # the kernel reports a reset only once
            raise ConnectionResetError
        return data

    async def _receive_records(self) -> None:
        if not self._incoming.write(await self._receive()):
            raise ConnectionAbortedError("the connection has ended without a close_notify")

    async def _decrypt(self, tls: ssl.SSLObject) -> bytes:
        while True:
            try:
                return tls.read(1 << 16)
            except ssl.SSLZeroReturnError:
                return b""
            except ssl.SSLWantReadError:
                await self._receive_records()

    # Writing

    async def paced(self, content: bytes, ends_after: Awaitable[object] | None = None) -> AsyncIterator[bytes]:
        """Yield the pieces of a body, each when it is due. The last one waits for ``ends_after``."""
        size = self._writes.pace.piece
        for at in range(0, len(content), size):
            await self._writes.wait()
            if ends_after is not None and at + size >= len(content):
                await ends_after
            self._writes.count(len(piece := content[at : at + size]))
            yield piece

    async def write(self, data: bytes) -> None:
        if self._tls is not None and data:
            self._tls.write(data)
            data = self._outgoing.read()
        await self._send(data)

    async def _send(self, data: bytes) -> None:
        try:
            await self._loop.sock_sendall(self.sock, data)
        except OSError as error:
            self._was_reset |= isinstance(error, ConnectionResetError)

    async def write_eof(self) -> None:
        if self._tls is not None:
            unread = self._incoming.read()  # OpenSSL would reject data while it looks for the peer's close_notify
            self._buffer += self._tls.read(self._tls.pending()) if self._tls.pending() else b""
            with suppress(ssl.SSLError):
                self._tls.unwrap()
            self._incoming.write(unread)
            await self._send(self._outgoing.read())
        with suppress(OSError):
            self.sock.shutdown(socket.SHUT_WR)

    async def end(self) -> None:
        """Close as a careful server does: wait until the other side has closed too."""
        await self.write_eof()
        await self.discard()

    def reset_on_close(self) -> None:
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)


@asynccontextmanager
async def meanwhile(work: Coroutine[Any, Any, None]) -> AsyncIterator[asyncio.Task[None]]:
    """Run a task beside the block, and cancel it at the end."""
    task = asyncio.create_task(work)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()
