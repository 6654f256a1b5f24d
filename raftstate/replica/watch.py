"""Watches on the state. A waiting watcher is one future in a table, and costs nothing until it is woken.

A *watch key*, such as ``("service", "web")``, names a part of the state. A command *touches* the keys that it
changes.

Everything here runs on the event loop, so no change is missed between reading the state and starting to wait, as long
as there is no ``await`` between them.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial

lazy from raftstate.state.changes import WatchKey

Waiter = asyncio.Future[bool]
CONDITION_DELAY_S = 0.1
"""How long after a command the conditions of `Watches.until` are checked, so that a burst costs one check."""


class Watches:
    """Waiting watchers by watch key. ``("kv", key)`` wakes the watchers of that key and of all its prefixes."""

    def __init__(self) -> None:
        self._listeners: dict[WatchKey, dict[Callable[[], None], None]] = {}
        """Each key's callbacks, in the order in which they subscribed."""
        self._prefix_lengths: dict[int, int] = {}
        """How many distinct prefixes of each length are watched."""
        self._conditions: dict[Waiter, Callable[[], object]] = {}
        self._is_check_scheduled = False

    def __len__(self) -> int:
        """The number of watched keys."""
        return len(self._listeners)

    def notify(self, touched: Iterable[WatchKey]) -> None:
        """Wake the watchers of the keys that a command changed."""
        if self._conditions and not self._is_check_scheduled:
            self._is_check_scheduled = True
            asyncio.get_running_loop().call_later(CONDITION_DELAY_S, self.check_conditions)
        listeners = self._listeners
        if not listeners:
            return
        for key in touched:
            if key in listeners:
                self._wake(key)
            if key[0] == "kv" and self._prefix_lengths:
                name = key[1]
                for length in list(self._prefix_lengths):
                    if length <= len(name):
                        self._wake(("kv-prefix", name[:length]))
            elif key[0] == "kv-tree":
                self._wake_tree(key[1])

    def _wake_tree(self, prefix: str) -> None:
        """Wake the watchers of the keys and prefixes in a tree, and of the prefixes that contain it."""
        for key in self._listeners:
            is_inside = key[0] in ("kv", "kv-prefix") and key[1].startswith(prefix)
            if is_inside or (key[0] == "kv-prefix" and prefix.startswith(key[1])):
                self._wake(key)

    def notify_all(self) -> None:
        """Wake all watchers; call it after the state was replaced by a snapshot."""
        self.notify(())
        for key in tuple(self._listeners):
            self._wake(key)

    def _wake(self, key: WatchKey) -> None:
        for callback in self._listeners.get(key, ()):
            callback()

    def listen(self, keys: Iterable[WatchKey], callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` synchronously whenever any of ``keys`` is touched; return a function that unsubscribes.

        It suits long-lived watchers, because it needs no task or future. The callback must only record the event, and
        must not call back into this object.
        """
        keys = tuple(keys)
        for key in keys:
            if key not in self._listeners:
                self._listeners[key] = {}
                self._count_prefix(key, 1)
            self._listeners[key][callback] = None
        return partial(self._unsubscribe, keys, callback)

    def _unsubscribe(self, keys: tuple[WatchKey, ...], callback: Callable[[], None]) -> None:
        for key in keys:
            if (callbacks := self._listeners.get(key)) is not None:
                callbacks.pop(callback, None)
                if not callbacks:
                    del self._listeners[key]
                    self._count_prefix(key, -1)

    async def changed(self, keys: Iterable[WatchKey], timeout_s: float | None = None) -> bool:
        """Wait until any of ``keys`` is touched; return False if ``timeout_s`` passes first. Safe to cancel."""
        if timeout_s is not None and timeout_s <= 0:
            return False
        loop = asyncio.get_running_loop()
        waiter: Waiter = loop.create_future()
        stop = self.listen(keys, partial(_resolve, waiter, True))
        timer = None if timeout_s is None else loop.call_later(timeout_s, _resolve, waiter, False)
        try:
            return await waiter
        finally:
            if timer is not None:
                timer.cancel()
            stop()

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until a cheap condition on the state is true, whichever command makes it so. Safe to cancel.

        It is for background jobs that rarely have work: they need no timer while the state does not change.
        """
        if condition():
            return
        waiter: Waiter = asyncio.get_running_loop().create_future()
        self._conditions[waiter] = condition
        try:
            await waiter
        finally:
            del self._conditions[waiter]

    def check_conditions(self) -> None:
        """Test the conditions of `until` now. Call it if one depends on something besides the state."""
        self._is_check_scheduled = False
        for waiter, condition in self._conditions.items():
            try:
                if condition():
                    _resolve(waiter, True)
            except Exception as error:  # noqa: BLE001 - a bug must fail its own job, and not block the others
                if not waiter.done():
                    waiter.set_exception(error)

    async def wait(
        self,
        keys: Iterable[WatchKey],
        index_of: Callable[[], int],
        min_index: int,
        timeout_s: float | None = None,
    ) -> bool:
        """Wait until ``index_of()`` exceeds ``min_index``, checking now and whenever any of ``keys`` is touched.

        Return False if ``timeout_s`` (None for no limit) passes first. The wait also ends if the index decreases
        because a snapshot replaced the state.
        """
        loop = asyncio.get_running_loop()
        deadline = None if timeout_s is None else loop.time() + timeout_s
        keys = tuple(keys)
        index = index_of()
        while index <= min_index:
            before = index
            if not await self.changed(keys, None if deadline is None else deadline - loop.time()):
                return False
            index = index_of()
            if index < before:
                return True
        return True

    def _count_prefix(self, key: WatchKey, change: int) -> None:
        if key[0] != "kv-prefix":
            return
        length = len(key[1])
        self._prefix_lengths[length] = self._prefix_lengths.get(length, 0) + change
        if not self._prefix_lengths[length]:
            del self._prefix_lengths[length]


def _resolve(waiter: Waiter, woken: bool) -> None:
    if not waiter.done():
        waiter.set_result(woken)
