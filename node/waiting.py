"""Blocking waits, for commands and threads. On an event loop, use `node.tasks`."""

import sys
import time
from collections.abc import Callable, Iterator

from proxy.logs.console import note

POLL_S = 0.1
PROGRESS_S = 5.0


def polls(timeout_s: float, interval_s: float = POLL_S, *, what: str = "") -> Iterator[None]:
    """Yield at once, and then after each interval until the timeout. Leave the loop when the wait is over.

    If stderr is a terminal, a long wait periodically prints that it waits for ``what``.
    """
    started_at = time.monotonic()
    progress_at_s = PROGRESS_S
    while True:
        yield
        waited_s = time.monotonic() - started_at
        if waited_s >= timeout_s:
            return
        if what and waited_s >= progress_at_s and sys.stderr.isatty():
            note(f"Waiting for {what} ({waited_s:.0f} s)")
            progress_at_s = waited_s + PROGRESS_S
        time.sleep(interval_s)


def wait_until[T](condition: Callable[[], T], timeout_s: float, interval_s: float = POLL_S, *, what: str = "") -> T:
    """Return the condition's value once it is true, or its last value at the timeout. See `polls`."""
    for _ in polls(timeout_s, interval_s, what=what):
        value = condition()
        if value:
            break
    return value
