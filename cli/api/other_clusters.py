"""Finds out which local cluster a process belongs to, so that no command uses another one unnoticed."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from proxy.net.proc import process_ids

PID_FILE_VARIABLE = "LICTOR_PID_FILE"
"""Set in the environment of each process of a local cluster, and so inherited by its descendants."""


def pid_file_of(pid: int) -> Path | None:
    """Return the pid file of the node or workload that a process is a part of, even if that file was deleted."""
    prefix = f"{PID_FILE_VARIABLE}=".encode()
    with suppress(OSError), open(f"/proc/{pid}/environ", "rb") as file:
        if os.fstat(file.fileno()).st_uid == os.geteuid():
            values = [item.removeprefix(prefix) for item in file.read().split(b"\0") if item.startswith(prefix)]
            paths = (Path(os.fsdecode(value)) for value in values)
            return next((path for path in paths if path.is_absolute() and path.parent.name == "run"), None)
    return None


def marked_processes() -> Iterator[tuple[int, Path]]:
    """Yield each process of this user's local clusters, with its `pid_file_of`."""
    for pid in process_ids():
        if pid_file := pid_file_of(pid):
            yield pid, pid_file


def describe(pid_file: Path) -> str:
    """Name the node or workload of a pid file, and its cluster."""
    return f"{pid_file.stem} of the cluster in {pid_file.parents[1]}"


def shares_network(pid: int) -> bool:
    """Whether a process has the same loopback addresses as this one."""
    try:
        return os.readlink(f"/proc/{pid}/ns/net") == os.readlink("/proc/self/ns/net")
    except OSError:
        return False
