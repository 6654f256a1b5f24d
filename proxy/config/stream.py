"""Applies the configuration stream to a running proxy, with or without workers."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable

from proxy.net.tasks import Tasks
from raftstate.model.proxy.sidecar import SidecarUpdate


async def apply_updates_until(
    drained: asyncio.Event,
    updates: AsyncIterator[SidecarUpdate],
    apply: Callable[[SidecarUpdate], Awaitable[None]],
    tasks: Tasks,
    log: logging.Logger,
) -> None:
    """Apply updates until ``drained``. If the stream ends first, keep the last configuration.

    Errors from ``apply`` propagate.
    """
    apply_task = tasks.spawn(_apply_all(updates, apply))
    drain_task = tasks.spawn(drained.wait())
    try:
        await asyncio.wait([apply_task, drain_task], return_when=asyncio.FIRST_COMPLETED)
        if apply_task.done() and not drained.is_set():
            apply_task.result()
            log.warning("the configuration stream ended; continuing with the last known configuration")
            await drained.wait()
    finally:
        apply_task.cancel()


async def _apply_all(
    updates: AsyncIterator[SidecarUpdate], apply: Callable[[SidecarUpdate], Awaitable[None]]
) -> None:
    async for update in updates:
        await apply(update)
