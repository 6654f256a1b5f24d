"""Identical reads share an RPC, but only one that was sent after they arrived, so that they stay linearizable."""

from __future__ import annotations

import asyncio
import time

from node.backend.protocol import wire
from node.backend.rpc.client import ClientConnection


class _Round:
    """One RPC. The first of its readers to run sends it."""

    __slots__ = ("ended", "following", "is_sent", "reply")

    def __init__(self) -> None:
        self.is_sent = False
        self.reply: bytes | None = None
        self.ended = asyncio.Event()
        self.following: _Round | None = None
        """For the readers that arrive while this one is in flight."""


class SharedCalls:
    """The non-blocking queries that an agent has in flight."""

    def __init__(self) -> None:
        self._in_flight: dict[tuple[ClientConnection, bytes], _Round] = {}

    async def query(self, connection: ClientConnection, request: bytes, timeout_s: float) -> bytes:
        """Like `ClientConnection.call`. The request includes the token. Errors are not shared."""
        key = (connection, request)
        earlier = self._in_flight.get(key)
        if earlier is None:
            return await self._send(key, _Round(), timeout_s)
        deadline = time.monotonic() + timeout_s
        own = earlier.following or _Round()
        earlier.following = own
        await earlier.ended.wait()
        if not own.is_sent:
            return await self._send(key, own, deadline - time.monotonic())
        await own.ended.wait()
        return own.reply or await connection.call(wire.QUERY, request, deadline - time.monotonic())

    async def _send(self, key: tuple[ClientConnection, bytes], own: _Round, timeout_s: float) -> bytes:
        connection, request = key
        own.is_sent = True
        self._in_flight[key] = own
        try:
            own.reply = await connection.call(wire.QUERY, request, timeout_s)
            return own.reply
        finally:
            if self._in_flight.get(key) is own:
                del self._in_flight[key]
            own.ended.set()
