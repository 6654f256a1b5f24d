"""Time that passes only while everything waits, so that a test of hours takes milliseconds and is repeatable."""

from __future__ import annotations

import asyncio
import functools
import selectors
from collections.abc import Callable, Coroutine
from typing import Any

STARTED_AT = 1000.0


class VirtualClock:
    """Takes the place of the module ``time``."""

    def __init__(self) -> None:
        self.now = STARTED_AT

    def monotonic(self) -> float:
        return self.now

    def time(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


class _Selector(selectors.DefaultSelector):
    def __init__(self, clock: VirtualClock) -> None:
        super().__init__()
        self._clock = clock

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        assert timeout is not None, "every task waits, and no timer is set"
        self._clock.sleep(timeout)
        return []


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self.clock = VirtualClock()
        super().__init__(_Selector(self.clock))

    def time(self) -> float:
        return self.clock.now

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        async def call() -> Any:
            return func(*args)

        return self.create_task(call())


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an async test on an event loop that skips to its next timer. It has neither sockets nor threads."""

    def run(**arguments: Any) -> None:
        with asyncio.Runner(loop_factory=_Loop) as runner:
            runner.run(test(**arguments))

    return functools.update_wrapper(run, test)


def loop_clock() -> VirtualClock:
    """Return the running loop's clock. Its ``sleep`` stalls the loop."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, _Loop)
    return loop.clock
