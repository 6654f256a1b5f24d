"""Checks the product's timing guarantees on a machine that may be under other load.

A guarantee such as "revocation takes less than a second" does not include time spent waiting for a CPU. The kernel
reports that wait (pressure stall information, docs.kernel.org/accounting/psi.html), and it is added to the deadline,
up to a limit. An idle machine must meet the guarantee exactly; a busy one still fails if it takes several times as
long.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

PATIENCE_S = 60.0
"""How long a test awaits what has no promised time. It costs nothing where all is well."""
STRETCH_MAX = 5
"""A crowded machine makes a promise at most so many times as long."""
PRESSURE = Path("/proc/pressure/cpu")


def waited_s() -> float:
    """Return the seconds since boot in which some task waited for a CPU, or 0 if the kernel does not report it."""
    try:
        some = PRESSURE.read_text().splitlines()[0]
    except (OSError, IndexError):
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
