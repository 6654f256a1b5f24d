"""Virtual time for real sockets: a proxy keeps its timers, and a transfer of minutes takes milliseconds.

Computing takes no virtual time, so a result does not depend on the machine's load. The clock jumps only while a peer
pauses on purpose and no socket is ready. If everyone waits for something else, that may be one of the kernel's
timers, such as a delayed ACK. The clock then runs at :data:`SPEED` times real time.
"""

import asyncio
import functools
import selectors
from collections.abc import Callable, Coroutine
from typing import Any

from tests.support.timing.virtual_time import VirtualClock, VirtualLoop

SPEED = 10


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.clock = VirtualClock()
        self.pauses = 0
        self.is_peer_busy: Callable[[], bool] = lambda: False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            return super().select()
        while timeout and self.is_peer_busy():
            if ready := super().select(0.001):
                return ready
        ready = super().select(0 if self.pauses else timeout / SPEED)
        if not ready:
            self.clock.sleep(timeout)
        return ready


class _Loop(VirtualLoop):
    def __init__(self) -> None:
        self.selector = _Selector()
        super().__init__(self.selector.clock, self.selector)


def _selector() -> _Selector:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, _Loop)
    return loop.selector


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in virtual time."""
    return _Loop().run(main)


def in_socket_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an async test in virtual time. Both ends of its sockets must be on its event loop."""
    return functools.update_wrapper(lambda **arguments: run(test(**arguments)), test)


async def pause(seconds: float) -> None:
    """Wait, and let the clock jump meanwhile."""
    selector = _selector()
    selector.pauses += 1
    try:
        await asyncio.sleep(seconds)
    finally:
        selector.pauses -= 1


def stop_while(is_peer_busy: Callable[[], bool]) -> None:
    """Stop the clock whenever another process is computing."""
    _selector().is_peer_busy = is_peer_busy
