"""Lets one command at a time change the members of a local cluster."""

import errno
import hashlib
import os
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

lazy import psutil

from cli.api.other_clusters import pid_file_of
from cli.local.cluster.layout import Layout
from cli.terminal.output import note
from node.host.paths import exists

_POLL_S = 0.1
_CREDENTIALS = struct.Struct("3i")
"""The pid, user and group in ``SO_PEERCRED``."""


@contextmanager
def locked(layout: Layout) -> Iterator[bool]:
    """Wait for the directory's lock, and hold it. Go on without it if its holder may wait for this process.

    Yield whether this command may wait for the starts of other commands, because none of them waits for it.

    The lock is a name in Linux's abstract socket namespace. So it needs no directory, and ends with its process.
    `node.host.directory_lock` would not do, because commands create and delete the directory while they hold this.
    """
    name = f"\0lictor-cluster-{hashlib.sha256(os.fsencode(layout.directory.resolve())).hexdigest()}"
    with socket.socket(socket.AF_UNIX) as lock:
        holder = None
        while not _take(lock, name):
            if holder is None and (holder := _holder(name)) is not None:
                if descends_from(holder) or _is_starting_app(layout):
                    yield False
                    return
                note(f"Waiting for another command (pid {holder}) that changes the cluster in {layout.directory} …")
            time.sleep(_POLL_S)
        yield not _is_starting_app(layout)


def _is_starting_app(layout: Layout) -> bool:
    """Whether this process is a part of one of the cluster's apps that is not ready yet."""
    pid_file = pid_file_of(os.getpid())
    return (
        pid_file is not None
        and pid_file == layout.pid(pid_file.stem).resolve()
        and exists(layout.starting(pid_file.stem))
    )


def _take(lock: socket.socket, name: str) -> bool:
    try:
        lock.bind(name)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return False
    lock.listen()  # only so that `_holder` can ask the kernel for this pid
    return True


def _holder(name: str) -> int | None:
    """Return the pid that has the lock; None if the lock is just being taken or released."""
    with socket.socket(socket.AF_UNIX) as probe, suppress(OSError):
        probe.settimeout(1.0)
        probe.connect(name)
        pid, _, _ = _CREDENTIALS.unpack(probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
        return int(pid)
    return None


def descends_from(pid: int) -> bool:
    """Whether a process is an ancestor of this one."""
    return any(parent.pid == pid for parent in psutil.Process().parents())
