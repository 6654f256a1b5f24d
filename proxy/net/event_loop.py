"""The event loop of a sidecar's processes: an asyncio loop that waits for I/O in the data plane's poller.

asyncio keeps its timers, callbacks, signals and transports. The sockets of the primary
:class:`~proxy.net.poller.Poller` are handled within the loop's wait, so relaying a piece of data costs one
``epoll_wait`` and no callback; a poller nested in another loop needs two waits and one callback.

Only public names of asyncio are overridden. Anything that asyncio schedules in other ways is either scheduled outside
the wait, or interrupts it through asyncio's self-pipe (signals, other threads).

Dropping asyncio entirely would save only microseconds more.
"""

import asyncio
import select
import selectors
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from contextvars import Context
from typing import Any, TypeVarTuple, override

from proxy.net.poller import WaitState

_Args = TypeVarTuple("_Args")


class SidecarLoop(asyncio.SelectorEventLoop):
    """An asyncio event loop that lets a poller do its waiting. Its clock is ``time.monotonic``."""

    time = staticmethod(time.monotonic)  # without the base class's Python function around it

    def __init__(self) -> None:
        self.wait_state = WaitState()
        """The state shared with the primary poller, which waits for I/O in place of the loop."""
        self.selector = Selector(self.wait_state)
        super().__init__(self.selector)

    @override
    def call_soon(
        self, callback: Callable[[*_Args], object], *args: *_Args, context: Context | None = None
    ) -> asyncio.Handle:
        """As in the base class. If called during the poller's wait, it also ends that wait."""
        self.wait_state.has_callbacks = True
        return super().call_soon(callback, *args, context=context)

    @override
    def call_at(
        self, when: float, callback: Callable[[*_Args], object], *args: *_Args, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """As in the base class. If called during the poller's wait, it also shortens that wait."""
        handle = super().call_at(when, callback, *args, context=context)
        wait_state = self.wait_state
        if when < wait_state.next_timer_at:
            wait_state.next_timer_at = when
        return handle

    @override
    def stop(self) -> None:
        """As in the base class. If called during the poller's wait, it also ends that wait."""
        self.wait_state.has_callbacks = True
        super().stop()


class Selector(selectors.BaseSelector):
    """The loop's own descriptors, level-triggered, on the epoll instance shared with the poller."""

    def __init__(self, wait_state: WaitState) -> None:
        self._wait_state = wait_state
        self.keys: dict[int, selectors.SelectorKey] = {}
        """What is registered, by descriptor."""

    @override
    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        fd = _descriptor(fileobj)
        if fd in self.keys:
            raise KeyError(f"{fileobj!r} (descriptor {fd}) is already registered")
        self._wait_state.epoll.register(fd, _bits(events))
        key = self.keys[fd] = selectors.SelectorKey(fileobj, fd, events, data)
        return key

    @override
    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        key = self.keys.pop(self.get_key(fileobj).fd)
        with suppress(OSError):  # closed, so the kernel has forgotten it
            self._wait_state.epoll.unregister(key.fd)
        return key

    @override
    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = self.get_key(fileobj)
        if events != key.events:
            self._wait_state.epoll.modify(key.fd, _bits(events))
        key = self.keys[key.fd] = key._replace(events=events, data=data)
        return key

    @override
    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for fd, bits in self._wait_state.wait(timeout):
            key = self.keys.get(fd)
            if key is not None:
                # Errors and hang-ups count as both readable and writable, so that every waiting callback learns of
                # them.
                events = selectors.EVENT_READ if bits & ~select.EPOLLOUT else 0
                if bits & ~select.EPOLLIN:
                    events |= selectors.EVENT_WRITE
                ready.append((key, events & key.events))
        return ready

    @override
    def get_key(self, fileobj: Any) -> selectors.SelectorKey:
        fd = _descriptor(fileobj)
        if fd < 0:  # already closed: look it up by identity
            fd = next((key.fd for key in self.keys.values() if key.fileobj is fileobj), fd)
        key = self.keys.get(fd)
        if key is None:
            raise KeyError(f"{fileobj!r} is not registered")
        return key

    @override
    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return _KeyMap(self)

    @override
    def close(self) -> None:
        self.keys.clear()
        self._wait_state.close()


class _KeyMap(Mapping[Any, selectors.SelectorKey]):
    """The selector's keys by file object or descriptor. asyncio uses this mapping."""

    def __init__(self, selector: Selector) -> None:
        self._selector = selector

    @override
    def __getitem__(self, fileobj: Any) -> selectors.SelectorKey:
        return self._selector.get_key(fileobj)

    @override
    def __len__(self) -> int:
        return len(self._selector.keys)

    @override
    def __iter__(self) -> Iterator[int]:
        return iter(self._selector.keys)


def _descriptor(fileobj: Any) -> int:
    return fileobj if isinstance(fileobj, int) else int(fileobj.fileno())


def _bits(events: int) -> int:
    return (select.EPOLLIN if events & selectors.EVENT_READ else 0) | (
        select.EPOLLOUT if events & selectors.EVENT_WRITE else 0
    )
