"""The timeout of a call. It is a plain timer, because `asyncio.timeout` would take a third of a short call's time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

TRANSFER_S_MAX = 300.0
"""For how long progress can extend a call."""


class CallTimer:
    """Expires once a call has made no progress for ``timeout_s``."""

    __slots__ = ("_extend_until", "_handle", "_loop", "_on_expiry", "_timeout_s")

    def __init__(self, loop: asyncio.AbstractEventLoop, timeout_s: float, on_expiry: Callable[[], None]) -> None:
        self._loop, self._timeout_s, self._on_expiry = loop, timeout_s, on_expiry
        self._handle = loop.call_later(timeout_s, on_expiry)
        self._extend_until = 0.0

    def restart(self) -> None:
        """Record that a part of the request or response was transferred."""
        now = self._loop.time()
        self._extend_until = self._extend_until or now + TRANSFER_S_MAX
        if now < self._extend_until:
            self._handle.cancel()
            self._handle = self._loop.call_later(self._timeout_s, self._on_expiry)

    def cancel(self) -> None:
        """Stop the timer."""
        self._handle.cancel()
