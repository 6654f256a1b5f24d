"""Blocking queries wait for a change of their node's own state. They must stop waiting when none can arrive."""

import asyncio
import math
from collections.abc import Awaitable

from node.backend.interface import QUERY_TIMEOUT_S

CUT_OFF_AFTER_S = 4.0
"""A node that reaches no leader for this long is *cut off*. Most elections are much shorter."""
CUT_OFF_READ_S = 2.0
"""How long a blocking query on such a node tries to reach a leader, before it fails."""
_READ_TO_WAIT_S = 1.0
"""More than the time between a blocking query's read and the start of its wait."""


class LocalWaits:
    """The waits of one node. After its wait has ended, a blocking query reads again in its consistency mode."""

    def __init__(self) -> None:
        self.is_cut_off = False
        self._loop = asyncio.get_running_loop()
        self._waits: dict[asyncio.Timeout, None] = {}
        self._leader_read_at = -math.inf
        self._ended_at = -math.inf

    async def run[T](self, wait: Awaitable[T]) -> T | None:
        """Return the result of ``wait``, or None after `end_all`."""
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._waits[limit] = None
                return await wait
        except TimeoutError:
            if not limit.expired():
                raise
            return None
        finally:
            self._waits.pop(limit, None)

    def end_all(self) -> None:
        """End the current waits."""
        self._ended_at = self._loop.time()
        for limit in self._waits:
            limit.reschedule(self._ended_at)
        self._waits.clear()

    def record_leader_read(self) -> None:
        """Record that the leader has served a blocking query, which may wait next."""
        self._leader_read_at = self._loop.time()

    def set_cut_off(self, is_cut_off: bool) -> None:
        """Record whether this node is cut off, and repeat that while it is. Only stale queries may keep waiting."""
        self.is_cut_off = is_cut_off
        if is_cut_off and self._leader_read_at > self._ended_at - _READ_TO_WAIT_S:
            self.end_all()

    def read_timeout_s(self, *, is_blocking: bool) -> float:
        """Return how long a read may wait for a leader."""
        return CUT_OFF_READ_S if is_blocking and self.is_cut_off else QUERY_TIMEOUT_S
