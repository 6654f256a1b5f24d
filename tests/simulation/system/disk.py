"""Disks that are slow, hang, fill up, and lose unsynced appends in a power failure. The files themselves are real."""

import errno
import math
import os
from os import open as real_open
from os import pwrite as real_pwrite
from types import SimpleNamespace
from typing import Any, NamedTuple

from tests.simulation.system.kernel import KERNEL, Machine, os_error, sleep, wall_clock

SIZE_BYTES = 100 << 30


class Unsynced(NamedTuple):
    descriptor: int
    start: int
    end: int


def _require_space() -> None:
    if KERNEL.machine.is_disk_full:
        raise os_error(errno.ENOSPC)


def open_file(path: str, flags: int, *args: Any, **kwargs: Any) -> int:
    if flags & os.O_CREAT and not os.path.exists(path):
        _require_space()
    return real_open(path, flags, *args, **kwargs)


def allocate(descriptor: int, offset: int, size: int) -> None:
    _require_space()
    os.ftruncate(descriptor, max(offset + size, os.fstat(descriptor).st_size))


def pwrite(descriptor: int, data: bytes, offset: int) -> int:
    _require_space()
    inode = os.fstat(descriptor).st_ino
    unsynced = KERNEL.machine.unsynced.get(inode) or Unsynced(os.dup(descriptor), offset, offset)
    KERNEL.machine.unsynced[inode] = unsynced._replace(end=offset + len(data))
    return real_pwrite(descriptor, data, offset)


def sync(descriptor: int) -> None:
    machine = KERNEL.machine
    while math.isinf(machine.sync_s):
        sleep(0.5)
    sleep((machine.sync_s + machine.extra_sync_s) * KERNEL.random.uniform(0.2, 1.8))
    os.utime(descriptor, (wall_clock(), wall_clock()))
    if unsynced := machine.unsynced.pop(os.fstat(descriptor).st_ino, None):
        os.close(unsynced.descriptor)


def lose_unsynced(machine: Machine) -> None:
    for descriptor, start, end in machine.unsynced.values():
        os.ftruncate(descriptor, start + int(KERNEL.random.random() * (end - start)))
        os.close(descriptor)
    machine.unsynced.clear()


def usage(path: str) -> SimpleNamespace:
    free = 0 if KERNEL.machine.is_disk_full else SIZE_BYTES // 2
    return SimpleNamespace(total=SIZE_BYTES, used=SIZE_BYTES - free, free=free)
