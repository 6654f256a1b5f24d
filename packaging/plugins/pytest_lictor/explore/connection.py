"""One connection from an app to an upstream: detects its protocol, and ends both sides."""

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress

from pytest_lictor.explore.calls import CONNECT, Operation, RecordedCall, Status
from pytest_lictor.explore.protocols import http1, mysql, postgres, redis
from pytest_lictor.explore.protocols.base import Begin, Close, Protocol, Reset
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
    """``give_up`` is told why the rest is passed on unread."""

    def __init__(
        self,
        app: Streams,
        upstream: Streams,
        begin: Begin,
        give_up: Callable[[str], None],
    ) -> None:
        self._app = app[1]
        self._upstream = upstream[1]
        self._requests = Pipe(app[0], upstream[1])
        self._replies = Pipe(upstream[0], app[1])
        self._begin = begin
        self._give_up = give_up
        self._protocol: Protocol | None = None
        self._has_calls = False

    async def run(self) -> None:
        try:
            await self._relay()
        except Close:
            pass
        except Reset, OSError:
            reset(self._app)
        finally:
            self._record_end()
            self._app.close()
            self._upstream.close()  # not a reset, which the sidecars could hold against the instance

    def _begin_call(self, operation: Operation) -> RecordedCall:
        self._has_calls = True
        return self._begin(operation)

    def _record_end(self) -> None:
        """Record the calls that got no reply, or that the connection did not even get that far."""
        has_app_left = self._requests.ended_at < self._replies.ended_at
        if has_app_left and not (self._protocol and self._protocol.ALWAYS_REPLIES):
            self._end_open_calls(Status.SUCCEEDED, "sent")
            return
        self._end_open_calls(Status.FAILED, "no reply")
        if not self._has_calls and not self._replies.has_received:
            self._begin(CONNECT).end(Status.FAILED, "no reply")

    def _end_open_calls(self, status: Status, result: str) -> None:
        for call in self._protocol.open_calls if self._protocol else ():
            if call.status is Status.PENDING:
                call.end(status, result)

    def end_hang(self) -> None:
        """Reset the connection if a call hangs on it."""
        if self._protocol and self._protocol.is_hanging:
            reset(self._app)

    async def _relay(self) -> None:
        try:
            self._protocol = (await self._detect())(self._requests, self._replies, self._begin_call)
            await self._run_both(self._protocol.relay_requests, self._protocol.relay_replies)
        except (Opaque, ValueError, IndexError) as error:
            if self._replies.is_dropping or self._requests.is_dropping:
                raise Reset from None
            self._end_open_calls(Status.SUCCEEDED, "sent")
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
        if not (greeting.cancelled() or greeting.exception()) and mysql.GREETING.match(greeting.result()):
            return mysql.Mysql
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
