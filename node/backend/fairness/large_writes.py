"""Bounds the bytes of large writes in progress, and divides them fairly between their callers.

Connections and the Raft log are first in, first out. So every other request waits for whatever has entered them.

A large write holds its body in memory while it waits.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext

from node.backend.fairness.fair_queue import FairQueue
from node.backend.fairness.scheduler import WAIT_S_MAX, rejection, scheduler
from node.backend.fairness.usage import Party

SMALL_BYTES_MAX = 8 * 1024
WINDOW_BYTES = 512 * 1024
"""A write starts if less than this is in progress."""
WRITE_S_PER_BYTE = 1e-8
"""An estimate of the CPU time for receiving, storing and sending a write, which are done outside its steps."""


class LargeWrites:
    """The large writes of one API, HTTP or RPC. Its length is the number that are queued."""

    def __init__(self) -> None:
        self._left_bytes = WINDOW_BYTES
        self._queue: FairQueue[tuple[Party, int, asyncio.Future[None]]] = FairQueue()

    def __len__(self) -> int:
        return len(self._queue)

    def turn(self, party: Party, size: int) -> AbstractAsyncContextManager[None]:
        """Hold this until a write is applied. A small one does not wait. Raises Throttled."""
        return nullcontext() if size <= SMALL_BYTES_MAX else self._turn(party, size)

    @asynccontextmanager
    async def _turn(self, party: Party, size: int) -> AsyncIterator[None]:
        queued_at = time.monotonic()
        admitted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.push(party, 0, (party, size, admitted))
        self._admit()
        try:
            if not admitted.done():
                await asyncio.wait([admitted], timeout=WAIT_S_MAX)
            usage = scheduler().ledger.of(party)
            usage.waited_s += time.monotonic() - queued_at
            if not admitted.done():
                raise rejection(usage)
            usage.sent_bytes += size
            usage.cpu_s += size * WRITE_S_PER_BYTE
            yield
        finally:
            if not admitted.cancel():
                self._left_bytes += size
                self._admit()

    def _admit(self) -> None:
        while self._queue and self._left_bytes > 0:
            party, size, admitted = self._queue.pop()
            if not admitted.cancelled():
                self._left_bytes -= size
                self._queue.charge(party, size)
                admitted.set_result(None)
        if not self._queue:
            self._queue = FairQueue()  # forgets the callers
