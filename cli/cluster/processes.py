"""Node processes: started in a session of their own, and found again by their pid files.

The system reuses pids, so the file also has the process's start time by the kernel's clock: a process with another
start time is not the node.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

RUNNING, PAUSED, DEAD = "running", "paused", "dead"
_POLL_S = 0.02
_children: dict[int, subprocess.Popen[bytes]] = {}
"""Processes that this process started; kept so that they can be reaped."""


def _stat(pid: int) -> tuple[str, int] | None:
    """Return (state letter, start time in clock ticks since boot), or None when there is no such process."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    fields = text.rpartition(")")[2].split()  # the process name may contain spaces and parentheses
    return fields[0], int(fields[19])


def _threads(pid: int) -> int:
    try:
        return len(os.listdir(f"/proc/{pid}/task"))
    except OSError:
        return 0


@dataclass(frozen=True)
class Process:
    """One process, identified by pid and start time."""

    pid: int
    started: int

    @classmethod
    def read(cls, path: Path) -> Process | None:
        """Read a pid file; None when there is none or it is not one of ours."""
        try:
            value = json.loads(path.read_text())
            return cls(int(value["pid"]), int(value["started"]))
        except (OSError, ValueError, KeyError, TypeError):
            return None

    def write(self, path: Path) -> None:
        """Write the pid file."""
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps({"pid": self.pid, "started": self.started}) + "\n")

    def state(self) -> str:
        """Return ``running``, ``paused`` or ``dead``."""
        child = _children.get(self.pid)
        if child is not None and child.poll() is not None:
            return DEAD
        stat = _stat(self.pid)
        if stat is None or stat[1] != self.started:
            return DEAD
        if stat[0] in "ZX":
            # The main thread exits before the others, which keep the files open, so its ports are not free yet.
            return RUNNING if child is not None or _threads(self.pid) > 1 else DEAD
        return PAUSED if stat[0] in "Tt" else RUNNING

    def send(self, number: signal.Signals) -> bool:
        """Send a signal if the process still runs; return whether it did."""
        if self.state() == DEAD:
            return False
        try:
            os.kill(self.pid, number)
        except ProcessLookupError:
            return False
        return True

    def wait_for(self, state: str, timeout_s: float) -> bool:
        """Wait until the process is in that state; return whether it got there in time."""
        deadline = time.monotonic() + timeout_s
        while self.state() != state:
            if time.monotonic() > deadline:
                return False
            time.sleep(_POLL_S)
        return True


# -P: a directory called "cli" in the current directory must not be imported.
LICTOR = (sys.executable, "-P", "-m", "cli")


def spawn(arguments: Sequence[str], log: Path, pid_file: Path, program: Sequence[str] = LICTOR) -> Process:
    """Start ``PROGRAM ARGUMENTS`` in the background; its output goes to the end of ``log``.

    A wrapper program must exec, as ``env`` does, so that the started process is the node itself.
    """
    reap()
    log.parent.mkdir(parents=True, exist_ok=True)
    command = [*program, *arguments]
    with log.open("ab") as output:
        child = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT, start_new_session=True
        )
    _children[child.pid] = child
    stat = _stat(child.pid)
    process = Process(child.pid, stat[1] if stat else 0)
    process.write(pid_file)
    return process


def reap() -> None:
    """Collect the exit status of ended processes that this one started. Several threads may call it at once."""
    for pid, child in list(_children.items()):
        if child.poll() is not None:
            _children.pop(pid, None)  # another thread may have reaped it meanwhile


def forget_children() -> None:
    """Forget the started processes, which outlive this one; otherwise Python warns about them."""
    for child in _children.values():
        child.returncode = child.returncode if child.returncode is not None else 0
    _children.clear()
