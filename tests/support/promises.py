"""Waits for conditions, and checks the product's timing guarantees on a machine that may be under other load.

A guarantee such as "revocation takes less than a second" does not include time spent waiting for a CPU. The kernel
reports that wait (pressure stall information, docs.kernel.org/accounting/psi.html), and it is added to the deadline,
up to a limit. An idle machine must meet the guarantee exactly; a busy one still fails if it takes several times as
long.
"""

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

PATIENCE_S = 60.0
"""How long a test awaits what has no promised time. It costs nothing where all is well."""
STRETCH_MAX = 5
"""A crowded machine makes a promise at most so many times as long."""
PRESSURE = Path("/proc/pressure/cpu")


_TRUE: Any = object()


class _Wait:
    """The deadline, the last result and the pace of a wait."""

    def __init__(
        self, clock: Callable[[], float], timeout_s: float, equals: Any, what: str, explain: Callable[[], object]
    ) -> None:
        self._clock = clock
        self._timeout_s = timeout_s
        self._equals = equals
        self._what = what
        self._explain = explain
        self._began_at = clock()
        self._polled_at = self._began_at
        self.last: Any = None

    def accepts(self, result: Any) -> bool:
        self.last = result
        return bool(result) if self._equals is _TRUE else result == self._equals

    def pause_s(self) -> float:
        """A long wait or an expensive condition polls less often, which leaves the CPU to what it waits for."""
        now = self._clock()
        if now - self._began_at >= self._timeout_s:
            raise self.failure()
        pause_s = min(max(0.002, (now - self._began_at) / 100, 2 * (now - self._polled_at)), 0.5)
        self._polled_at = now + pause_s
        return pause_s

    def failure(self) -> AssertionError:
        expected = "" if self._equals is _TRUE else f" to be {self._equals!r}"
        text = f"waited {self._timeout_s:g} s for {self._what}{expected}; last result: {self.last!r}"
        return AssertionError(f"{text}\n{self._explain()}".strip())


def wait_until(
    condition: Callable[[], Any],
    timeout_s: float = PATIENCE_S,
    *,
    equals: Any = _TRUE,
    what: str = "the condition",
    explain: Callable[[], object] = str,
    ignoring: tuple[type[Exception], ...] = (),
) -> Any:
    """Return the condition's first result that is true, or that ``equals`` a value. Fail with its last result.

    An exception in ``ignoring`` means "not yet". ``explain`` returns more for the failure's message, such as a log.
    """
    wait = _Wait(time.monotonic, timeout_s, equals, what, explain)
    while True:
        try:
            if wait.accepts(condition()):
                return wait.last
        except ignoring as error:
            wait.last = error
        time.sleep(wait.pause_s())


async def eventually(
    condition: Callable[[], Any],
    timeout_s: float = PATIENCE_S,
    *,
    equals: Any = _TRUE,
    what: str = "the condition",
    explain: Callable[[], object] = str,
    ignoring: tuple[type[Exception], ...] = (),
) -> Any:
    """Like `wait_until`, while the event loop runs. The condition may return an awaitable."""
    wait = _Wait(asyncio.get_running_loop().time, timeout_s, equals, what, explain)
    try:
        async with asyncio.timeout(timeout_s) as deadline:
            while True:
                try:
                    result = condition()
                    if wait.accepts(await result if inspect.isawaitable(result) else result):
                        return wait.last
                except ignoring as error:
                    wait.last = error
                await asyncio.sleep(wait.pause_s())
    except TimeoutError:
        if not deadline.expired():
            raise
        raise wait.failure() from None


def waited_s() -> float:
    """Return the seconds since boot in which some task waited for a CPU, or 0 if the kernel does not report it."""
    try:
        some = PRESSURE.read_text().splitlines()[0]
    except OSError, IndexError:
        return 0.0
    return int(some.rpartition("total=")[2]) / 1e6


class Since:
    """The start time of a timing check. Create it just before the action being timed."""

    def __init__(self) -> None:
        self.at = time.monotonic()
        self._waited_s = waited_s()

    def took(self, promised_s: float, what: str = "it", *, at: float = 0.0) -> float:
        """Assert that the action finished in time, either now or at the monotonic time ``at``.

        Returns how long it took, in seconds.
        """
        took_s = (at or time.monotonic()) - self.at
        waited = min(waited_s() - self._waited_s, promised_s * (STRETCH_MAX - 1))
        assert took_s <= promised_s + waited, (
            f"{what} took {took_s:.3f} s, promised are {promised_s} s; tasks waited {waited:.3f} s for a processor"
        )
        return took_s


@asynccontextmanager
async def promptly(promised_s: float = 1.0, what: str = "it") -> AsyncIterator[None]:
    """Fail unless the block exits, normally or with an exception, within the guaranteed time."""
    since = Since()
    async with asyncio.timeout(promised_s * STRETCH_MAX):
        try:
            yield
        finally:
            since.took(promised_s, what)
