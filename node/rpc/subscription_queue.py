"""Starts the subscriptions of all connections in short time slices.

Starting one runs its query. An agent that reconnects sends all its subscriptions, and so may thousands of other
agents. Raft, heartbeats and ordinary calls are served between the slices, and the connections take turns.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable

SLICE_S = 0.01

StartNext = Callable[[], bool]
"""Starts one subscription of a connection, and returns whether it has more."""


class SubscriptionQueue:
    """The connections that have subscriptions to start."""

    def __init__(self) -> None:
        self._connections: deque[StartNext] = deque()

    def add(self, start_next: StartNext) -> None:
        """Call ``start_next`` in later iterations of the event loop, until it returns False."""
        if not self._connections:
            asyncio.get_running_loop().call_soon(self._run_slice)
        self._connections.append(start_next)

    def _run_slice(self) -> None:
        deadline = time.perf_counter() + SLICE_S
        try:
            while self._connections:
                if (start_next := self._connections.popleft())():
                    self._connections.append(start_next)
                if time.perf_counter() >= deadline:
                    break
        finally:
            if self._connections:
                asyncio.get_running_loop().call_soon(self._run_slice)
