"""Keeps each process of the bundled Python in a snapshot. Python imports this module at every start.

An upgrade replaces the package's files under running processes, so the installation hard-links the interpreter, its
libraries and Lictor into a snapshot. From there, a process loads later modules and starts workers of its own version.
Its shared lock keeps the snapshot from being deleted.
"""

import fcntl
import os
import sys

SNAPSHOTS = os.path.join(sys.prefix, "snapshots")


def snapshot_python() -> str:
    """Return the interpreter for this process. It does not exist in a snapshot, nor in an unpacked archive."""
    return os.path.realpath(os.path.join(SNAPSHOTS, "current/libexec/python3"))


if os.path.exists(python := snapshot_python()):
    os.execv(python, [python, *sys.orig_argv[1:]])  # noqa: S606 - no shell is wanted
if os.path.basename(os.path.dirname(sys.prefix)) == "snapshots":
    fcntl.flock(os.open(sys.prefix, os.O_RDONLY), fcntl.LOCK_SH)
