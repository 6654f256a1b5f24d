"""The queue between the event loop and a thread that writes files, for the audit log and the history.

The loop never waits for the disk. If the queue is full, its owner adds a *gap* instead of the item: a marker for what
was lost. Each further loss replaces that marker, so a full queue does not grow.
"""

import asyncio
from collections.abc import Callable
from typing import Concatenate

from node.tasks import WorkerThread, wait_for_event

BYTES_MAX = 128 * 1024 * 1024


class WriteQueue[Item]:
    """Collects items on the event loop, and hands them to its thread in batches."""

    def __init__(self, thread_name: str, item_bytes: int) -> None:
        """``item_bytes`` is the memory that an item takes in addition to its command."""
        self._thread = WorkerThread(thread_name)
        self._item_bytes = item_bytes
        self._has_items = asyncio.Event()
        self._items: list[Item] = []
        self._bytes = 0

    def offer(self, item: Item, command_bytes: int) -> bool:
        """Add an item; return False if the queue is full."""
        if self._bytes >= BYTES_MAX:
            return False
        self._bytes += command_bytes + self._item_bytes
        self.put(item)
        return True

    def put(self, item: Item) -> None:
        """Add a gap, or a rare item that must not be lost, even if the queue is full."""
        if not self._items:
            self._has_items.set()
        self._items.append(item)

    def pop_gap[Gap](self, gap_type: type[Gap]) -> Gap | None:
        """Remove and return the last item, if it is a gap."""
        if self._items and isinstance(last := self._items[-1], gap_type):
            self._items.pop()
            return last
        return None

    async def wait(self, timeout_s: float, batch_s: float) -> None:
        """Wait at most ``timeout_s`` for an item, and then ``batch_s`` for further ones."""
        if await wait_for_event(self._has_items, timeout_s):
            await asyncio.sleep(batch_s)

    def flush[**P, T](
        self, write: Callable[Concatenate[list[Item], P], T], *args: P.args, **kwargs: P.kwargs
    ) -> asyncio.Future[T]:
        """Empty the queue, and call ``write`` with its items in the thread, even if the caller is cancelled."""
        items = self._items
        self._items = []
        self._bytes = 0
        self._has_items.clear()
        return asyncio.shield(self._thread.run(write, items, *args, **kwargs))
