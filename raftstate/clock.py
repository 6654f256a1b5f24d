"""Clocks: a monotonic one for leases, votes and deadlines, and the wall clock."""

import datetime
import time

_BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def boot_clock() -> float:
    """Return seconds on a monotonic clock that keeps running during suspend, so that leases still expire."""
    return time.clock_gettime(_BOOT_CLOCK)


def utc_now() -> datetime.datetime:
    """Return the wall-clock time, which may jump backwards."""
    return datetime.datetime.fromtimestamp(time.time(), datetime.UTC)
