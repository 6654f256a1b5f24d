"""A base class for observable state."""

import asyncio
from collections.abc import Callable
from contextlib import suppress


class Observable:
    """State that can be watched. Listeners run in turn on the event loop after each change, and must not block."""

    def __init__(self) -> None:
        self._listeners: list[Callable[[], None]] = []
        self._changed_event = asyncio.Event()

    def listen(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call ``listener`` after each change. Return a function that unsubscribes it."""
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener) if listener in self._listeners else None

    def notify(self) -> None:
        """Wake the waiters and call the listeners."""
        self.wake()
        for listener in tuple(self._listeners):
            listener()

    def wake(self) -> None:
        """Make waiters check their conditions again."""
        self._changed_event.set()
        self._changed_event.clear()

    async def until(self, condition: Callable[[], bool], timeout_s: float | None) -> bool:
        """Wait for a condition, and return whether it was met before the timeout."""
        if condition():  # the common case, and cheaper than setting a timeout
            return True
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._changed_event.wait()
        return condition()
