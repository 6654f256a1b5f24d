"""Concurrent parts of a request. In a plain task, they would run outside the fair queue, and be charged to nobody."""

import asyncio
from collections.abc import Awaitable, Coroutine
from typing import TYPE_CHECKING

from node.backend.fairness.scheduler import Work, scheduler


def subtask[T](awaitable: Awaitable[T]) -> asyncio.Future[T]:
    """Like ``asyncio.ensure_future``, but the task takes turns as a part of the current request."""
    work = scheduler().current
    if work is None or not isinstance(awaitable, Coroutine):
        return asyncio.ensure_future(awaitable)
    task = asyncio.create_task(_run(work.part(), awaitable))
    task.add_done_callback(lambda _: awaitable.close())  # in case it was cancelled before its first step
    return task


async def _run[T](work: Work, awaitable: Awaitable[T]) -> T:
    return await work.run(awaitable)


if TYPE_CHECKING:
    gather = asyncio.gather  # for its overloads
else:

    def gather[T](*awaitables: Awaitable[T], return_exceptions: bool = False) -> asyncio.Future[list[T]]:
        """Like ``asyncio.gather``, with a `subtask` for each coroutine."""
        return asyncio.gather(*map(subtask, awaitables), return_exceptions=return_exceptions)
