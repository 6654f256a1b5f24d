"""Waits until this node knows a leader. Any number of waiting requests share one timer."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from node.tasks import wait_for_event

CHECK_S = 0.1
RETRY_S = 10.0
"""A parked request tries again after this time anyway: a server that is behind reports no leader, but has one."""


class LeaderWait:
    """A wait lasts at least until the next check, so that a reader whose leader fails does not spin."""

    def __init__(self, has_leader: Callable[[], bool]) -> None:
        self._has_leader = has_leader
        self._found = asyncio.Event()
        self._waiters = 0
        self._timer: asyncio.TimerHandle | None = None

    async def wait(self, timeout_s: float) -> bool:
        """Return whether a leader was known in time."""
        self._waiters += 1
        try:
            self._schedule_check()
            return timeout_s > 0 and await wait_for_event(self._found, timeout_s)
        finally:
            self._waiters -= 1

    async def wait_for_change(self, name: str, params: Mapping[str, Any], min_index: int, wait_s: float) -> None:
        """See Reads.wait_for_change."""
        await self.wait(min(wait_s, RETRY_S))

    def _schedule_check(self) -> None:
        if self._timer is None and self._waiters:
            self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)

    def _check(self) -> None:
        self._timer = None
        if self._has_leader():
            self._found.set()
            self._found = asyncio.Event()
        else:
            self._schedule_check()
