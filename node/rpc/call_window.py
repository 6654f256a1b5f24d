"""Flow control for one stream or upload: a slow reader slows the sender without blocking other calls.

The caller sets `Request.windowed`, and the server confirms with an empty `Credit`. The reader then acknowledges each
item that it consumes. Nodes before 0.4.0 ignore the flag, and must not be sent a `Credit`.
"""

from __future__ import annotations

import asyncio

CALL_WINDOW_BYTES = 2 * 1024 * 1024
"""Allows 50 MB/s with a round-trip time of 40 ms."""


class CallWindow:
    """The sender's count of the bytes that the reader has not consumed yet."""

    def __init__(self, *, is_enforced: bool) -> None:
        self._is_enforced, self._unacknowledged = is_enforced, 0
        self._changed = asyncio.Event()

    async def reserve(self, size: int) -> None:
        """Wait until the window has room, then count an item, which may be larger than the window."""
        while self._is_enforced and self._unacknowledged >= CALL_WINDOW_BYTES:
            self._changed.clear()
            await self._changed.wait()
        self._unacknowledged += size

    def acknowledge(self, size: int) -> None:
        """Handle a `Credit`, which also shows that the peer supports flow control."""
        self._is_enforced = True
        self._unacknowledged -= size
        self._changed.set()

    def release(self) -> None:
        """Stop blocking the sender, because the call has ended."""
        self._is_enforced = False
        self._changed.set()
