"""What the handler of an RPC method works with. `node.backend.rpc.server` dispatches to it.

A *unary* method returns one response, and a *streaming* one yields items; each call has a task. Where tasks cost too
much memory, a *feeding* version of the second responds through a `Feed`. An *immediate* method responds without
waiting.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Protocol

import msgspec

from node.backend.rpc.frames import (
    Frame,
    Item,
)
from node.errors import BadRequest, NodeError
from node.security.tls.contexts import Peer

UPLOAD_BYTES_HIGH = 8 * 1024 * 1024
UPLOAD_BYTES_LOW = 7 * 1024 * 1024
"""Watermarks for an upload's buffer: reading pauses above the first and resumes below the second. They are close,
because the sender's kernel closes a connection that is paused for 15 s. An upload with flow control stays below."""
CHUNK_OVERHEAD_BYTES = 128


class Responder(Protocol):
    """What a call without a task needs of its connection."""

    @property
    def can_write(self) -> bool: ...

    def is_queued(self, call_id: int, /) -> bool: ...

    def send(self, frame: Frame, /) -> None: ...

    def end_feed(self, call_id: int, error: NodeError, /) -> None: ...


class Upload:
    """A body that arrives in chunks. `pause` and `resume` control reading from its connection."""

    def __init__(self, pause: Callable[[], None], resume: Callable[[], None]) -> None:
        self._chunks: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._bytes = 0
        self._pause = pause
        self._resume = resume
        self._paused = False
        self.on_consumed: Callable[[int], None] = lambda size: None

    def put(self, chunk: bytes | None) -> None:
        """Add the next chunk; None ends the upload."""
        self._chunks.put_nowait(chunk)
        # Each chunk is charged a fixed overhead, because empty chunks use memory too.
        self._bytes += _buffered_size(chunk)
        if not self._paused and self._bytes > UPLOAD_BYTES_HIGH:
            self._paused = True
            self._pause()

    async def read(self) -> AsyncIterator[bytes]:
        """Yield the chunks."""
        while (chunk := await self._chunks.get()) is not None:
            self._bytes -= _buffered_size(chunk)
            if self._paused and self._bytes < UPLOAD_BYTES_LOW:
                self.release()
            self.on_consumed(len(chunk))
            yield chunk

    def release(self) -> None:
        """Resume reading from the connection, if it was paused."""
        if self._paused:
            self._paused = False
            self._resume()


def _buffered_size(chunk: bytes | None) -> int:
    return CHUNK_OVERHEAD_BYTES + len(chunk or b"")


class Call(msgspec.Struct):
    """A request, as passed to a method handler."""

    peer: Peer
    body: bytes
    deadline: float
    """Loop time at which the caller gives up; infinity for a stream."""
    chunks: Upload | None = None
    buffer: asyncio.Lock | None = None
    """Its connection's lock for large responses."""
    holds_buffer: bool = False

    async def reserve_buffer(self) -> None:
        """Before building a large response, wait until the connection has sent the previous one."""
        if self.buffer is not None:
            self.holds_buffer = await self.buffer.acquire()

    def remaining_s(self) -> float:
        """Seconds until the caller gives up."""
        return max(0.0, self.deadline - asyncio.get_running_loop().time())

    def upload(self) -> AsyncIterator[bytes]:
        """Yield the chunks of an upload. Raises BadRequest if the call is not an upload."""
        if self.chunks is None:
            raise BadRequest("this call must be an upload")
        return self.chunks.read()


class Feed:
    """A stream whose source pushes the items. It has no task, because there may be tens of thousands of streams.

    The source sets two callbacks: `on_close`, and `on_writable`, which is called when a slow peer has caught up.
    """

    __slots__ = ("_call_id", "_connection", "on_close", "on_writable")

    def __init__(self, connection: Responder, call_id: int) -> None:
        self._connection = connection
        self._call_id = call_id
        self.on_close: Callable[[], None] = _noop
        self.on_writable: Callable[[], None] = _noop

    @property
    def writable(self) -> bool:
        """Whether the write buffer has room and no earlier item is queued; if not, send nothing now."""
        return self._connection.can_write and not self._connection.is_queued(self._call_id)

    def send(self, body: bytes) -> None:
        """Send one item."""
        self._connection.send(Item(self._call_id, body))

    def closed(self) -> None:
        """Notify the source that the stream has ended, and break the reference cycle with it."""
        on_close = self.on_close
        self.on_close = _noop
        self.on_writable = _noop
        on_close()

    def fail(self, error: NodeError) -> None:
        """End the stream with an error."""
        self._connection.end_feed(self._call_id, error)


def _noop() -> None:
    pass


Feeding = Callable[["Call", Feed], bool]
"""Starts pushing items. If it returns False, the streaming method runs instead."""
Immediate = Callable[["Call"], bytes]
"""Responds without waiting."""
Unary = Callable[[Call], Awaitable[bytes]]
Streaming = Callable[[Call], AsyncGenerator[bytes]]


class Methods:
    """The methods of a server, by name and kind."""

    def __init__(self) -> None:
        self.immediate: dict[str, Immediate] = {}
        self.unary: dict[str, Unary] = {}
        self.streaming: dict[str, Streaming] = {}
        self.feeding: dict[str, Feeding] = {}
        self.is_essential: dict[str, Callable[[bytes], bool]] = {}

    def add(self, name: str, method: Unary) -> None:
        """Add a unary method."""
        self.unary[name] = method

    def add_immediate(self, name: str, method: Immediate) -> None:
        """Add a method that responds immediately, without a task or timer."""
        self.immediate[name] = method

    def add_feed(self, name: str, method: Feeding, is_essential: Callable[[bytes], bool] = lambda _: False) -> None:
        """Add the version of a streaming method that needs no task. Its calls count as subscriptions.

        ``is_essential`` tells from a request's body whether it may use the reserved subscriptions.
        """
        self.feeding[name] = method
        self.is_essential[name] = is_essential

    def add_stream(self, name: str, method: Streaming) -> None:
        """Add a streaming method."""
        self.streaming[name] = method
