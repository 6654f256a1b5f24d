"""Reads other processes' CPU time from their kernel clocks, because /proc has a resolution of only 10 ms."""

from __future__ import annotations

import time
from collections.abc import Iterable

_SCHEDULED = 2
"""Linux's CPUCLOCK_SCHED; beside a process's id in a clock's id, it is that process's CPU time."""


def cpu_s(pids: Iterable[int]) -> float:
    """Return the user and system CPU time of processes, including exited threads but excluding children."""
    return sum(time.clock_gettime((~pid << 3) | _SCHEDULED) for pid in pids)
