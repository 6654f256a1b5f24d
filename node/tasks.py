"""Background work of a node: tasks that end with their owner, and a thread for CPU-bound functions."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import math
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, ParamSpec, TypeVar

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


def next_tick(after: float, interval_s: float) -> float:
    """Return the next multiple of an interval, so that many timers with that interval share one wake-up.

    A multiple that is very close is skipped, because the timer for it may just have fired early.
    """
    return math.floor(after / interval_s + 1.1) * interval_s


P = ParamSpec("P")
T = TypeVar("T")


class WorkerThread:
    """One thread, started on first use, that runs functions in order, so that heartbeats are served meanwhile.

    A pool would be no faster, and each busy thread takes a share of the GIL from the event loop.
    """

    def __init__(self, name: str) -> None:
        self._executor = ThreadPoolExecutor(1, name)

    async def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function with the caller's context variables. It must not use anything that the loop modifies."""
        call = partial(contextvars.copy_context().run, partial(function, *args, **kwargs))
        return await asyncio.get_running_loop().run_in_executor(self._executor, call)


VALIDATION = WorkerThread("validation")
"""Validates configuration entries. One at the size limits takes up to a second."""
