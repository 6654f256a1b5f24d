"""Background tasks of a node. No new task starts after their owner is closed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

from proxy.net import tasks


class Tasks(tasks.Tasks):
    """Like a sidecar's task set, except that a task spawned after `close` is cancelled before it starts."""

    log = logging.getLogger("lictor.node")
    _closed = False

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run `work` in the background."""
        task = super().spawn(work)
        if self._closed:
            task.cancel()
        return task

    async def close(self) -> None:
        """Cancel all running tasks and wait for them."""
        self._closed = True
        await super().close()


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait for an event; return whether it was set before the timeout."""
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False
