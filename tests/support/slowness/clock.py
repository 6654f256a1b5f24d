"""A clock for a process on a busy machine, where waiting for a CPU would make every generated service slow."""

import os
import time


def skip_cpu_waits() -> None:
    """Stop `time.monotonic` while the main thread waits for a CPU. Call it before importing the proxy."""
    statistics = os.open(f"/proc/self/task/{os.getpid()}/schedstat", os.O_RDONLY)
    real = time.monotonic
    last = 0.0

    def monotonic() -> float:
        nonlocal last
        now = real()
        waited_ns = int(os.pread(statistics, 100, 0).split()[1])
        last = max(last, now - waited_ns / 1e9)
        return last

    time.monotonic = monotonic
