# mypy: disable-error-code="explicit-override"
"""Channels: byte pipes with a callback interface or a coroutine interface.

:class:`Channel` is for the hot path. When two channels are joined (:func:`join`), what arrives at one is written to
the other, with backpressure, half-close and abort propagated. Sockets and mux streams implement it.

:class:`ChannelStream` is for code that reads and writes sequentially.
"""

import asyncio
from collections import deque
from typing import Final, Protocol

from proxy.errors import StreamClosed

Data = bytes | bytearray | memoryview
READ_LIMIT_BYTES: Final = 128 * 1024
"""Unread bytes at which a :class:`ChannelStream` pauses its channel."""


class Channel(Protocol):
    """One end of a byte pipe. It calls the same methods on its ``peer`` for what arrives from its connection.

    After :meth:`abort` is called on either, all calls are ignored.
    """

    peer: Channel

    def write(self, data: Data) -> None:
        """Send ``data``. The buffer must not change afterwards."""
        ...

    def write_eof(self) -> None:
        """Half-close the connection."""
        ...

    def abort(self, error: Exception | None = None) -> None:
        """Abort the connection, without calling back into ``peer``."""
        ...

    def pause_reading(self) -> None:
        """Stop reading from the connection, because the peer is full. Idempotent."""
        ...

    def resume_reading(self) -> None:
        """Resume reading from the connection. Idempotent."""
        ...


class _NoPeer:
    """A channel that ignores everything."""

    peer: Channel

    def write(self, data: Data) -> None:
        pass

    def write_eof(self) -> None:
        pass

    def abort(self, error: Exception | None = None) -> None:
        pass

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


NO_PEER: Channel = _NoPeer()
"""The peer of a channel that is not joined to another."""


class Discard(_NoPeer):
    """The peer of a channel that is closing. It only counts what arrives."""

    def __init__(self) -> None:
        self.size = 0

    def write(self, data: Data) -> None:
        self.size += len(data)


def join(a: Channel, b: Channel) -> None:
    """Make two channels each other's peer."""
    a.peer = b
    b.peer = a


class EarlyBuffer:
    """Temporary peer of a channel: it stores what arrives until the real peer is known."""

    __slots__ = ("_buffered", "_chunks", "_ended", "_error", "_lost", "peer")

    def __init__(self, channel: Channel) -> None:
        self.peer: Channel = channel
        self._chunks: list[Data] = []
        self._buffered = 0
        self._ended = self._lost = False
        self._error: Exception | None = None

    def write(self, data: Data) -> None:
        self._chunks.append(data)
        self._buffered += len(data)
        if self._buffered > READ_LIMIT_BYTES:
            self.peer.pause_reading()

    def write_eof(self) -> None:
        self._ended = True

    def abort(self, error: Exception | None = None) -> None:
        self._lost, self._error = True, error

    def pause_reading(self) -> None:
        """Never called: nothing was sent yet."""

    def resume_reading(self) -> None:
        """Never called: nothing was sent yet."""

    def release(self, to: Channel) -> None:
        """Forward the buffered data to the channel's real peer, even if the peer pauses: the amount is bounded."""
        paused = self._buffered > READ_LIMIT_BYTES
        if paused:
            self.peer.resume_reading()
        chunks, self._chunks = self._chunks, []
        for data in chunks:
            to.write(data)
        if self._lost:
            to.abort(self._error)
        elif self._ended:
            to.write_eof()
        self.done()

    def done(self) -> None:
        """Drop the reference to the channel, so that no reference cycle is left for the garbage collector."""
        self.peer = NO_PEER


class ChannelStream:
    """A full-duplex byte stream on a channel: the channel's peer, which stores what arrives until it is read."""

    __slots__ = (
        "_buffered",
        "_chunks",
        "_drained",
        "_eof_in",
        "_eof_out",
        "_error",
        "_reading_paused",
        "_waiter",
        "peer",
    )

    def __init__(self, channel: Channel) -> None:
        self.peer: Channel = channel
        self._chunks: deque[Data] = deque()
        self._buffered = 0
        self._eof_in = self._eof_out = False
        self._error: Exception | None = None
        self._reading_paused = False
        self._waiter: asyncio.Future[None] | None = None
        self._drained: asyncio.Future[None] | None = None
        channel.peer = _Inlet(self)

    async def read(self, max_bytes: int = 65536) -> bytes:
        """Return what has arrived (at least one byte), or ``b""`` at the end of the peer's data.

        Raises :class:`~proxy.errors.StreamClosed` when the stream was reset or aborted.
        """
        while not self._chunks:
            if self._error is not None:
                raise StreamClosed(str(self._error) or "stream was reset") from self._error
            if self._eof_in:
                return b""
            if self._waiter is not None:
                raise RuntimeError("two readers on one stream")
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                await self._waiter
            finally:
                self._waiter = None
        chunk = self._chunks.popleft()
        if len(chunk) > max_bytes:
            view = memoryview(chunk)
            self._chunks.appendleft(view[max_bytes:])
            chunk = view[:max_bytes]
        self._buffered -= len(chunk)
        if self._reading_paused and self._buffered <= READ_LIMIT_BYTES // 2:
            self._reading_paused = False
            self.peer.resume_reading()
        return chunk if isinstance(chunk, bytes) else bytes(chunk)

    def write(self, data: Data) -> None:
        """Queue ``data``; follow with :meth:`drain`. Ignored once the stream is closed."""
        if not self._eof_out and self._error is None and data:
            self.peer.write(data)

    async def drain(self) -> None:
        """Wait until the queue has room again. Raises :class:`~proxy.errors.StreamClosed`."""
        if self._error is not None:
            raise StreamClosed(str(self._error) or "stream was reset") from self._error
        if self._drained is not None:
            await asyncio.shield(self._drained)
            if self._error is not None:
                raise StreamClosed(str(self._error) or "stream was reset") from self._error

    def write_eof(self) -> None:
        """Half-close the stream. It closes when both directions have ended."""
        if not self._eof_out and self._error is None:
            self._eof_out = True
            self.peer.write_eof()

    def abort(self) -> None:
        """Drop both directions immediately; the peer sees a reset. Idempotent."""
        if not self.closed:
            self._fail(StreamClosed("stream was aborted on this side"))
            self.peer.abort()

    @property
    def closed(self) -> bool:
        """True once both directions have ended, or the stream was aborted or reset."""
        return self._error is not None or (self._eof_in and self._eof_out)

    # Called by the channel through _Inlet

    def _receive(self, data: Data) -> None:
        self._chunks.append(data)
        self._buffered += len(data)
        if self._buffered > READ_LIMIT_BYTES and not self._reading_paused:
            self._reading_paused = True
            self.peer.pause_reading()
        self._wake()

    def _end(self) -> None:
        self._eof_in = True
        self._wake()

    def _fail(self, error: Exception | None) -> None:
        if self._error is None:
            self._error = error or StreamClosed("stream was reset")
            self._chunks.clear()
            self._buffered = 0
            self._wake()
            self._set_writable(True)

    def _set_writable(self, writable: bool) -> None:
        if not writable:
            if self._drained is None:
                self._drained = asyncio.get_running_loop().create_future()
        elif self._drained is not None:
            drained, self._drained = self._drained, None
            if not drained.done():
                drained.set_result(None)

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class _Inlet:
    """The channel's peer, which passes its calls to a ChannelStream."""

    __slots__ = ("_stream", "peer")

    def __init__(self, stream: ChannelStream) -> None:
        self._stream = stream
        self.peer: Channel = stream.peer

    def write(self, data: Data) -> None:
        self._stream._receive(data)

    def write_eof(self) -> None:
        self._stream._end()

    def abort(self, error: Exception | None = None) -> None:
        self._stream._fail(error)

    def pause_reading(self) -> None:
        self._stream._set_writable(False)

    def resume_reading(self) -> None:
        self._stream._set_writable(True)
