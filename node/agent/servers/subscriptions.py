"""Paces an agent's subscriptions and repeated reads, and queues subscriptions that the server has no room for."""

import asyncio
import logging
import random
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from node.backend.rpc.client import ClientConnection
from node.errors import Busy
from node.tasks import Tasks

log = logging.getLogger("lictor.rpc")

BATCH_SIZE = 64
"""How many subscriptions are sent per round trip to the server."""
RETRY_S_MIN = 0.25
RETRIES_PER_S = 100
"""The total retry rate of rejected subscriptions. One is also retried whenever another subscription ends."""
RECOVERED_AFTER_S = 1.0
"""The server does not acknowledge a subscription. If none is rejected for this long, all have been accepted."""


class Subscriptions:
    """The flow control for all subscriptions of one agent."""

    def __init__(self, on_exhausted: Callable[[str], None]) -> None:
        """``on_exhausted`` gets the problem when the server starts rejecting them, and "" once it has recovered."""
        self._on_exhausted = on_exhausted
        self._connection: ClientConnection | None = None
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._tasks = Tasks("subscriptions")
        self._sent = 0
        self._rejected: dict[asyncio.Future[None], None] = {}
        self._is_exhausted = False
        self._recovery: asyncio.TimerHandle | None = None

    async def take_turn(self, connection: ClientConnection) -> None:
        """Wait until the next subscription or read may be sent. After each batch, the server must return a ping."""
        self._connection = connection
        if not self._waiting and self._sent < BATCH_SIZE:
            self._sent += 1
            return
        turn = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        if len(self._waiting) == 1:
            self._tasks.spawn(self._release_batches())
        await turn

    async def _release_batches(self) -> None:
        while self._waiting:
            if self._connection is not None and not self._connection.closed:
                with suppress(ConnectionError):  # the subscriptions fail too, and are retried
                    await self._connection.ping()
            self._sent = 0
            while self._waiting and self._sent < BATCH_SIZE:
                if not (turn := self._waiting.popleft()).cancelled():
                    turn.set_result(None)
                    self._sent += 1

    async def wait_for_room(self, error: Busy) -> None:
        """Wait until a rejected subscription should be retried."""
        if self._recovery is not None:
            self._recovery.cancel()
        loop = asyncio.get_running_loop()
        room = loop.create_future()
        self._rejected[room] = None
        try:
            if not self._is_exhausted:
                self._is_exhausted = True
                problem = f"the server rejects subscriptions, so some proxies get no upstream updates: {error}"
                log.warning("rpc: %s", problem)
                self._on_exhausted(problem)
            delay_s = max(RETRY_S_MIN, len(self._rejected) / RETRIES_PER_S)
            await asyncio.wait([room], timeout=delay_s * random.uniform(1.0, 2.0))
        finally:
            self._rejected.pop(room, None)
            if not self._rejected:
                if self._recovery is not None:
                    self._recovery.cancel()
                self._recovery = loop.call_later(RECOVERED_AFTER_S, self._recover)

    def ended(self) -> None:
        """Record that a subscription has ended, which makes room for a rejected one."""
        if self._rejected:
            room = next(iter(self._rejected))
            del self._rejected[room]
            room.set_result(None)

    async def close(self) -> None:
        """Stop pacing and reporting."""
        self._on_exhausted = lambda problem: None
        await self._tasks.close()

    def _recover(self) -> None:
        self._is_exhausted = False
        log.info("rpc: the server accepts all subscriptions again")
        self._on_exhausted("")
