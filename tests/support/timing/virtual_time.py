"""Time that passes only while everything waits, so that a test of hours takes milliseconds and is repeatable."""

import asyncio
import functools
import selectors
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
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


@contextmanager
def _replacing_monotonic(clock: VirtualClock) -> Iterator[None]:
    """Make ``time.monotonic`` read this clock, also in the proxy's modules that have imported it by name."""
    real, replacement = time.monotonic, clock.monotonic
    _swap_monotonic(real, replacement)
    try:
        yield
    finally:
        _swap_monotonic(replacement, real)


def _swap_monotonic(old: Callable[[], float], new: Callable[[], float]) -> None:
    for names in _namespaces(len(sys.modules)):
        for name in ("monotonic", "_monotonic"):
            if names.get(name) is old:
                names[name] = new


@functools.lru_cache(1)
def _namespaces(module_count: int) -> list[dict[str, Any]]:
    """Return the globals of ``time`` and of the proxy's modules. An import invalidates the cached list."""
    return [vars(module) for name, module in list(sys.modules.items()) if name == "time" or name.startswith("proxy.")]


class _Selector(selectors.DefaultSelector):
    def __init__(self, clock: VirtualClock) -> None:
        super().__init__()
        self._clock = clock

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        assert timeout is not None, "every task waits, and no timer is set"
        self._clock.sleep(timeout)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """A loop without threads, whose selector advances its clock."""

    def __init__(self, clock: VirtualClock, selector: selectors.BaseSelector) -> None:
        self.clock = clock
        super().__init__(selector)

    def time(self) -> float:
        return self.clock.now

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        async def call() -> Any:
            return func(*args)

        return self.create_task(call())

    def run[T](self, main: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine with ``time.monotonic`` on this loop's clock, and close the loop."""
        with _replacing_monotonic(self.clock), asyncio.Runner(loop_factory=lambda: self) as runner:
            return runner.run(main)


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an async test on an event loop that skips to its next timer. It has neither sockets nor threads."""

    def run(**arguments: Any) -> None:
        clock = VirtualClock()
        VirtualLoop(clock, _Selector(clock)).run(test(**arguments))

    return functools.update_wrapper(run, test)


def loop_clock() -> VirtualClock:
    """Return the running loop's clock. Its ``sleep`` stalls the loop."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    return loop.clock
