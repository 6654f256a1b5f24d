"""Limits how many requests a listener starts in one event loop iteration.

A request is parsed and authenticated before it reaches the fair queue. For thousands at once, that alone would take
longer than an election timeout.
"""

import asyncio
import re
from collections.abc import Callable

from node.api.http.server.front.heads import HEAD_BYTES_MAX
from node.backend.fairness.fair_queue import FairQueue, Path

REQUESTS_PER_ITERATION = 32
_REFILL_AT = 24
"""Refilling only at zero would defer requests even under a light load, and split their Raft batch."""
_TOKEN = re.compile(rb"(?:[?&]token=|\nx-consul-token: *|\nauthorization: *bearer +)([^&\s]*)", re.IGNORECASE)


class Intake:
    """The connections that wait to start a request. Addresses take turns, and so do an address's tokens.

    The tokens are not verified yet, so a client that invents them gains on others at its own address.
    """

    def __init__(self) -> None:
        self._left = REQUESTS_PER_ITERATION
        self._waiting: dict[Callable[[], None], Path] = {}
        self._queue: FairQueue[Callable[[], None]] = FairQueue()

    def __len__(self) -> int:
        return len(self._waiting)

    def admits(self, retry: Callable[[], None], address: str, received: bytes | bytearray) -> bool:
        """Whether a request may start now. If not, ``retry`` is called in a later iteration."""
        if not self._left:
            if retry not in self._waiting:
                token = _TOKEN.search(received, 0, HEAD_BYTES_MAX)
                self._waiting[retry] = (address, bytes(token[1]) if token else b"")
                self._queue.push(self._waiting[retry], 0, retry)
            return False
        self._left -= 1
        if self._left == _REFILL_AT:
            asyncio.get_running_loop().call_soon(self._refill)
        return True

    def _refill(self) -> None:
        self._left = REQUESTS_PER_ITERATION
        while self._waiting and self._left:
            retry = self._queue.pop()
            self._queue.charge(self._waiting.pop(retry), 1)
            retry()
        if not self._waiting:
            self._queue = FairQueue()  # forgets the callers
