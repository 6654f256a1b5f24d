"""Locks on directories and files, which end with their process."""

import fcntl
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from node.waiting import wait_until


def try_lock(file: int | IO[Any], *, shared: bool = False) -> bool:
    """Lock an open file or directory until it is closed; return False if it is locked already. Raises OSError."""
    try:
        fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextmanager
def directory_lock(directory: Path) -> Iterator[None]:
    """Wait until no other command holds the lock, and hold it during the block. Raises OSError.

    Only a user who may read the directory can take it. Any user could take that of `cli.local.cluster.lock`.
    """
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        wait_until(lambda: _may_proceed(descriptor), math.inf, what=f"another command that changes {directory}")
        yield
    finally:
        os.close(descriptor)


def _may_proceed(descriptor: int) -> bool:
    with suppress(OSError):  # some network file systems cannot lock a directory at all
        return try_lock(descriptor)
    return True
