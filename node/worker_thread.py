"""Runs CPU-bound functions outside the event loop, so that heartbeats and requests are served meanwhile."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class WorkerThread:
    """One thread, started on first use, that runs functions in order.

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
