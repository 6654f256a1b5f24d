"""Reads other processes' CPU time from their kernel clocks, because /proc has a resolution of only 10 ms."""

import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

_SCHEDULED = 2
"""Linux's CPUCLOCK_SCHED; beside a process's id in a clock's id, it is that process's CPU time."""


def cpu_s(pids: Iterable[int]) -> float:
    """Return the user and system CPU time of processes, including exited threads but excluding children."""
    return sum(time.clock_gettime((~pid << 3) | _SCHEDULED) for pid in pids)


def time_slices(pids: Iterable[int]) -> int:
    """Return how often the current threads of these processes have been given a core."""
    count = 0
    for pid in pids:
        for file in Path(f"/proc/{pid}/task").glob("*/schedstat"):
            with suppress(OSError):  # the thread has exited
                count += int(file.read_text().split()[2])
    return count
