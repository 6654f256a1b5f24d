"""Lets a listener finish its work after it has stopped accepting. New clients wait for the next process."""

import asyncio
from collections.abc import Callable, Sized

DRAIN_S = 3.0
IDLE_S = 0.25
"""How long idle connections stay open, since their next request may be on its way."""
POLL_S = 0.01


async def drain(connections: Sized, is_busy: Callable[[], bool]) -> None:
    """Return once no request is in flight or expected, or after `DRAIN_S`."""
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    while True:
        await asyncio.sleep(POLL_S)  # also at first: a connection that was just accepted is not known yet
        waited_s = loop.time() - started_at
        if waited_s >= DRAIN_S or not (is_busy() or (len(connections) and waited_s < IDLE_S)):
            return
