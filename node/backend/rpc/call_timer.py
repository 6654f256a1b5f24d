"""The timeout of a call. It is a plain timer, because `asyncio.timeout` would take a third of a short call's time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

TRANSFER_S_MAX = 300.0
"""How long a call's request and response may take to cross a slow link."""


class CallTimer:
    """Expires if the peer takes longer than ``timeout_s`` to respond, not counting the time for the transfer."""

    __slots__ = ("_handle", "_is_paused", "_limit_at", "_loop", "_on_expiry", "_timeout_s")

    def __init__(self, loop: asyncio.AbstractEventLoop, timeout_s: float, on_expiry: Callable[[], None]) -> None:
        self._loop = loop
        self._timeout_s = timeout_s
        self._on_expiry = on_expiry
        self._handle = loop.call_later(timeout_s, on_expiry)
        self._is_paused = False
        self._limit_at = 0.0

    def pause(self) -> None:
        """Record that the request or response is queued or in transfer."""
        if not self._is_paused:
            now = self._loop.time()
            self._limit_at = self._limit_at or now + self._timeout_s + TRANSFER_S_MAX
            self._is_paused = True
            self._expire_in(self._limit_at - now)

    def restart(self) -> None:
        """Record that all of the request was sent."""
        self._is_paused = False
        self._expire_in(self._timeout_s)

    def cancel(self) -> None:
        """Stop the timer."""
        self._handle.cancel()

    def _expire_in(self, delay_s: float) -> None:
        self._handle.cancel()
        self._handle = self._loop.call_later(delay_s, self._on_expiry)
