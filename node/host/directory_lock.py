"""A lock by which commands take turns to change a directory. It needs no file, and ends with its process."""

from __future__ import annotations

import fcntl
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from node.waiting import wait_until


@contextmanager
def directory_lock(directory: Path) -> Iterator[None]:
    """Wait until no other command holds the lock, and hold it during the block. Raises OSError."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        wait_until(lambda: _may_proceed(descriptor), math.inf, what=f"another command that changes {directory}")
        yield
    finally:
        os.close(descriptor)


def _may_proceed(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:  # some network file systems cannot lock a directory at all
        return not isinstance(error, BlockingIOError)
    return True
