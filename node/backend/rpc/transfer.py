"""Snapshot transfers over one hop: they may be slow, but fail if the peer stops responding.

Every node on the path watches only its next hop, so the error names the node or link that has stalled.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing, contextmanager
from typing import Any, cast

from node.backend.rpc.client import ClientConnection
from node.backend.rpc.frames import Ping
from node.errors import Unreachable
from raftstate.model.values.transfer_limit import TRANSFER_LIMIT_S

STALL_S = 30.0
PINGS_PER_STALL = 15


class Outgoing:
    """The chunks of an upload. The leader applies nothing before it has received their end."""

    def __init__(self, chunks: AsyncIterator[bytes]) -> None:
        self._chunks = chunks
        self.has_ended = False

    def __aiter__(self) -> Outgoing:
        return self

    async def __anext__(self) -> bytes:
        try:
            return await anext(self._chunks)
        except StopAsyncIteration:
            self.has_ended = True
            raise


async def download(connection: ClientConnection, method: str, body: bytes) -> AsyncGenerator[bytes]:
    """Like `ClientConnection.stream` with flow control, but raise Unreachable if the peer stalls."""
    with _watching(connection):
        async with aclosing(cast(Any, connection.stream(method, body, windowed=True))) as chunks:
            async for chunk in chunks:
                yield chunk


async def upload(connection: ClientConnection, method: str, body: bytes, chunks: AsyncIterator[bytes]) -> bytes:
    """Like `ClientConnection.upload`, but raise Unreachable if the peer stalls."""
    with _watching(connection):
        return await connection.upload(method, body, chunks, TRANSFER_LIMIT_S)


@contextmanager
def _watching(connection: ClientConnection) -> Iterator[None]:
    watcher = asyncio.get_running_loop().create_task(_abort_when_silent(connection))
    try:
        yield
    finally:
        watcher.cancel()


async def _abort_when_silent(connection: ClientConnection) -> None:
    """Count pings instead of seconds, so that a pause of this process is not blamed on the peer."""
    unanswered = 0
    while unanswered < PINGS_PER_STALL:
        read_at = connection.last_read_at
        await asyncio.sleep(STALL_S / PINGS_PER_STALL)
        unanswered = unanswered + 1 if connection.last_read_at == read_at else 0
        connection.send(Ping(0))
    connection.abort(Unreachable(f"no response for {STALL_S:g} s"))
