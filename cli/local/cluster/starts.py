"""The starts that no command has seen to their end, so that a repeated ``cluster up`` can wait for them.

A process has a file from its start until it is ready, or has failed to become ready.
"""

import os
import time

import msgspec

from cli.local.cluster.layout import Layout
from cli.local.cluster.ownership import claim
from node.host.stored_files import json_of, read_or_ignore


class Start(msgspec.Struct, frozen=True):
    """The start of one node or workload."""

    began_at: float = msgspec.field(default_factory=time.monotonic)
    """On the monotonic clock, which all processes share."""
    address: str = ""
    """A node's HTTP address. After an edit, the node is not where the file says."""
    log_offset: int = 0
    """Where a workload's output begins in its log."""
    command_pid: int = msgspec.field(default_factory=os.getpid)
    """The command that began it, and that runs the workload's ``ready`` command."""


def record_start(layout: Layout, name: str, start: Start) -> None:
    """Record a start, before its process exists. Raises UserFacingError."""
    file = layout.starting(name)
    claim(layout, [file])
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(msgspec.json.encode(start))


def end_start(layout: Layout, name: str) -> None:
    """Record that there is nothing left to wait for."""
    layout.starting(name).unlink(missing_ok=True)


def unfinished_start(layout: Layout, name: str, timeout_s: float) -> Start | None:
    """Return a process's start, unless it has ended or its time has run out."""
    start = read_or_ignore(layout.starting(name), json_of(Start), "The next start replaces it")
    return start if start and 0 <= time.monotonic() - start.began_at < timeout_s else None
