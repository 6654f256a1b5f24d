"""Identical reads share an RPC, but only one that was sent after they arrived, so that they stay linearizable."""

import asyncio
import time

import msgspec

from node.backend.protocol import wire
from node.backend.rpc.client import ClientConnection


class _Round(msgspec.Struct):
    """One RPC. The first of its readers to run sends it."""

    is_sent: bool = False
    has_ended: bool = False
    reply: bytes | None = None
    ended: asyncio.Event | None = None
    """Created by the first reader that waits."""
    following: _Round | None = None
    """For the readers that arrive while this one is in flight."""

    async def wait(self) -> None:
        if not self.has_ended:
            self.ended = self.ended or asyncio.Event()
            await self.ended.wait()


class SharedCalls:
    """The non-blocking queries that an agent has in flight."""

    def __init__(self) -> None:
        self._in_flight: dict[tuple[ClientConnection, bytes], _Round] = {}

    async def query(self, connection: ClientConnection, request: bytes, timeout_s: float) -> bytes:
        """Like `ClientConnection.call`. The request includes the token. Errors are not shared."""
        key = (connection, request)
        own = _Round()
        if (earlier := self._in_flight.get(key)) is not None:
            deadline = time.monotonic() + timeout_s
            own = earlier.following or own
            earlier.following = own
            await earlier.wait()
            if own.is_sent:
                await own.wait()
                return own.reply or await connection.call(wire.QUERY, request, deadline - time.monotonic())
            timeout_s = deadline - time.monotonic()
        own.is_sent = True
        self._in_flight[key] = own
        try:
            own.reply = await connection.call(wire.QUERY, request, timeout_s)
            return own.reply
        finally:
            if self._in_flight.get(key) is own:
                del self._in_flight[key]
            own.has_ended = True
            if own.ended is not None:
                own.ended.set()
