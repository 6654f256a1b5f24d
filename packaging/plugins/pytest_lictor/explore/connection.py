"""One connection from an app to an upstream: detects its protocol, and ends both sides."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress

from pytest_lictor.explore.calls import Kind, Operation
from pytest_lictor.explore.protocols import http1, postgres, redis
from pytest_lictor.explore.protocols.base import Close, Protocol, Reset
from pytest_lictor.explore.protocols.pipe import Opaque, Pipe
from pytest_lictor.explore.protocols.tcp import Tcp

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
_LINGER_NOT = struct.pack("ii", 1, 0)


def protocol_of(first_bytes: bytes) -> type[Protocol]:
    """Choose by what the app sends first."""
    if first_bytes.startswith(b"PRI * HTTP/2"):
        from pytest_lictor.explore.protocols.http2 import Http2  # only it needs another package

        return Http2
    if http1.START.match(first_bytes):
        return http1.Http1
    if postgres.START.match(first_bytes):
        return postgres.Postgres
    if redis.START.match(first_bytes):
        return redis.Redis
    return Tcp


def _is_http2_settings(greeting: bytes) -> bool:
    """An HTTP/2 server may send its SETTINGS frame before the client's preface (RFC 9113, section 3.4)."""
    return greeting[3:9] == b"\x04\x00\x00\x00\x00\x00"  # the type, no flags, and stream 0


def reset(writer: asyncio.StreamWriter) -> None:
    """Close a connection with a TCP reset."""
    if not writer.is_closing():
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_NOT)
        writer.transport.abort()


class Connection:
    """``begin`` records a call and returns its fault. ``give_up`` is told why the rest is passed on unread."""

    def __init__(
        self,
        app: Streams,
        upstream: Streams,
        begin: Callable[[Operation], Kind | None],
        give_up: Callable[[str], None],
    ) -> None:
        self._app = app[1]
        self._upstream = upstream[1]
        self._requests = Pipe(app[0], upstream[1])
        self._replies = Pipe(upstream[0], app[1])
        self._begin = begin
        self._give_up = give_up
        self._protocol: Protocol | None = None

    async def run(self) -> None:
        try:
            await self._relay()
        except Close:
            pass
        except (Reset, OSError):
            reset(self._app)
        finally:
            self._app.close()
            self._upstream.close()  # not a reset, which the sidecars could hold against the instance

    def end_hang(self) -> None:
        """Reset the connection if a call hangs on it."""
        if self._protocol and self._protocol.is_hanging:
            reset(self._app)

    async def _relay(self) -> None:
        try:
            self._protocol = (await self._detect())(self._requests, self._replies, self._begin)
            await self._run_both(self._protocol.relay_requests, self._protocol.relay_replies)
        except (Opaque, ValueError, IndexError) as error:
            if self._replies.is_dropping or self._requests.is_dropping:
                raise Reset from None
            self._give_up(str(error) if isinstance(error, Opaque) else "a message could not be parsed")
            await self._run_both(self._requests.copy_rest, self._replies.copy_rest)

    async def _detect(self) -> type[Protocol]:
        request = asyncio.create_task(self._requests.peek())
        greeting = asyncio.create_task(self._replies.peek())
        try:
            await asyncio.wait([request, greeting], return_when=asyncio.FIRST_COMPLETED)
            if not request.done() and not greeting.exception() and _is_http2_settings(greeting.result()):
                await asyncio.wait([request])
        finally:
            await _cancel(request, greeting)
        if request.cancelled() or request.exception():
            return Tcp
        return protocol_of(request.result())

    async def _run_both(
        self, requests: Callable[[], Awaitable[None]], replies: Callable[[], Awaitable[None]]
    ) -> None:
        """Run until both directions have ended, or one raises an exception."""
        tasks = [
            asyncio.create_task(_until_end(requests, self._requests)),
            asyncio.create_task(_until_end(replies, self._replies)),
        ]
        try:
            await asyncio.gather(*tasks)
        finally:
            await _cancel(*tasks)


async def _until_end(relay: Callable[[], Awaitable[None]], pipe: Pipe) -> None:
    with suppress(EOFError):
        await relay()
    await pipe.finish()


async def _cancel(*tasks: asyncio.Task[object]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
