"""Marks a host whose first ``lictor setup`` has not reached its end.

The marker names the subcommand. The command locks it, so that a setup that is still running does not count.
"""

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from node.host.directory import HostDirectory
from node.host.paths import exists
from node.host.process_state.records import is_locked, read_small_file
from node.host.users import as_owner

SUBCOMMANDS = ("server", "join")


def unfinished_setup(directory: Path) -> str:
    """Return the subcommand that has failed or was interrupted after it wrote ``cluster.toml``; empty if none has."""
    host = HostDirectory(directory)
    with suppress(OSError):
        if exists(host.config) and not is_locked(host.unfinished_setup):
            subcommand = read_small_file(host.unfinished_setup)
            return subcommand if subcommand in SUBCOMMANDS else ""
    return ""


@contextmanager
def marking_setup(directory: Path, subcommand: str) -> Iterator[None]:
    """Keep the marker unless the block succeeds. A host that was set up before gets none. Raises HostError."""
    host = HostDirectory(directory)
    with as_owner(directory):
        is_first = not exists(host.config) or unfinished_setup(directory) == subcommand
        marker = host.unfinished_setup.open("w") if is_first else None
        if marker is not None:
            fcntl.flock(marker, fcntl.LOCK_EX)
            print(subcommand, end="", file=marker, flush=True)
    if marker is None:
        yield
        return
    is_finished = False
    try:
        yield
        is_finished = True
    finally:
        with marker, as_owner(directory):
            if is_finished or not exists(host.config):
                host.unfinished_setup.unlink(missing_ok=True)
