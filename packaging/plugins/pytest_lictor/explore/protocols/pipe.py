"""One direction of a relayed connection."""

import asyncio
import math
import time

_CHUNK_BYTES = 1 << 16
HELD_BYTES_MAX = 1 << 26


class Opaque(Exception):
    """The rest of the connection cannot be understood, for the reason in the message."""


class Pipe:
    """It holds what was read until `forward`, so that nothing is lost if a parser gives up.

    Reading raises EOFError at the end of the source.
    """

    def __init__(self, source: asyncio.StreamReader, destination: asyncio.StreamWriter) -> None:
        self.is_dropping = False
        """Whether `forward` discards."""
        self.dropped = bytearray()
        """The start of what it has discarded."""
        self.has_received = False
        self.ended_at = math.inf
        self._source = source
        self._destination = destination
        self._held = bytearray()
        self._position = 0

    async def _receive(self) -> None:
        if len(self._held) > HELD_BYTES_MAX:
            raise Opaque("a message is too large")
        try:
            data = await self._source.read(_CHUNK_BYTES)
            if not data:
                raise EOFError
        except EOFError, OSError:
            self.ended_at = min(self.ended_at, time.monotonic())
            raise
        self.has_received = True
        self._held += data

    async def peek(self) -> bytes:
        """Return some of the next bytes, at least one, without reading them."""
        if self._position == len(self._held):
            await self._receive()
        return bytes(self._held[self._position : self._position + _CHUNK_BYTES])

    async def read(self, count: int) -> bytes:
        if count < 0:
            raise ValueError("negative length")
        start = self._position
        while len(self._held) < start + count:
            await self._receive()
        self._position += count
        return bytes(self._held[start : self._position])

    async def read_until(self, end: bytes) -> bytes:
        while (index := self._held.find(end, self._position)) < 0:
            await self._receive()
        return await self.read(index + len(end) - self._position)

    def discard(self) -> None:
        """Forget what was read."""
        del self._held[: self._position]
        self._position = 0

    async def forward(self) -> None:
        """Pass on what was read."""
        data = bytes(self._held[: self._position])
        self.discard()
        if not self.is_dropping:
            await self.send(data)
        elif len(self.dropped) < HELD_BYTES_MAX:
            self.dropped += data

    async def send(self, data: bytes) -> None:
        """Write to the destination."""
        if self._destination.is_closing():
            raise ConnectionResetError
        self._destination.write(data)
        await self._destination.drain()

    async def copy(self, count: int) -> None:
        """Forward what was read, and ``count`` more bytes as they arrive."""
        while count > 0:
            count -= len(await self.read(min(count, len(await self.peek()))))
            await self.forward()
        await self.forward()

    async def copy_rest(self) -> None:
        """Forward everything up to the end of the source."""
        while True:
            await self.read(len(self._held) - self._position)
            await self.forward()
            await self._receive()

    async def finish(self) -> None:
        """Pass on the end of the source."""
        self._position = len(self._held)
        await self.forward()
        self._destination.write_eof()
