"""Stops a program together with everything that it has started.

A shell does not pass SIGTERM on to the program that it waits for, so signalling a script leaves its work running. A
process group does not help: the command stays in its caller's group, so that terminals and job control keep working.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

lazy import psutil

lazy from proxy.transparent import linux

KILL_AFTER_S = 5.0
"""How long processes have to exit after SIGTERM."""
STOP_SIGNALS: frozenset[int] = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGQUIT})
ORPHANING_SIGNALS = STOP_SIGNALS | {signal.SIGHUP}
"""These end a shell. SIGHUP is no stop signal, because many programs take it for an order to reload."""
_POLL_S = 0.05


def adopt_orphans() -> ProcessTree:
    """Return the tree of the processes that this one starts from now on. Not even a daemon can leave it.

    This process becomes the parent of each descendant whose own parent exits, and must call `reap_orphans`.
    """
    try:
        linux.become_subreaper()
    except OSError as error:  # some emulators and sandboxes lack it
        sys.stderr.write(f"Warning: daemons that the command starts may outlive it (prctl: {error.strerror})\n")
    return ProcessTree(os.getpid(), {process.pid for process in psutil.Process().children(recursive=True)})


def reap_orphans(command_pid: int) -> None:
    """Collect the exit status of each child until the command exits. Its own status is left to the caller."""
    with suppress(ChildProcessError):
        while (child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)) and child.si_pid != command_pid:
            os.waitpid(child.si_pid, 0)


def with_descendants(
    is_root: Callable[[psutil.Process], bool], excluded: Collection[int] = ()
) -> list[psutil.Process]:
    """Return the processes that ``is_root`` selects, and their descendants. ``excluded`` has branches to skip."""
    found = []
    children: dict[int, list[psutil.Process]] = {}
    for pid in psutil.pids():
        with suppress(psutil.Error, OSError):  # it has exited, or belongs to another user
            process = psutil.Process(pid)
            children.setdefault(process.ppid(), []).append(process)
            if is_root(process):
                found.append(process)
    for process in found:
        found += (child for child in children.pop(process.pid, ()) if child.pid not in excluded)
    return list(dict.fromkeys(found))


class ProcessTree:
    """A process and its descendants, except for this process. One thread uses it at a time.

    A process whose parent has exited is found only if `refresh` has seen it before, or if the root has adopted it.
    """

    def __init__(self, root: int, excluded: Collection[int] = ()) -> None:
        """The root is this process, or a child that is not reaped yet. ``excluded`` has the roots of other trees."""
        self._excluded = excluded
        self._members: set[psutil.Process] = set()
        self._terminated: set[psutil.Process] = set()
        with suppress(psutil.NoSuchProcess):
            self._members.add(psutil.Process(root))

    def refresh(self) -> list[psutil.Process]:
        """Find the new descendants, and return all running members. Call it before a signal may orphan some."""
        self._members = set(with_descendants(lambda process: process in self._members, self._excluded))
        return [member for member in self._members if member.pid != os.getpid() and not _has_exited(member)]

    def before_signal(self, number: int, *, is_for_group: bool) -> None:
        """Find the members before one of `ORPHANING_SIGNALS` is forwarded to the command.

        Members that got SIGTERM through this process's group get no second one, which may abort their shutdown.
        """
        for member in self.refresh():
            with suppress(ProcessLookupError):
                if is_for_group and number == signal.SIGTERM and os.getpgid(member.pid) == os.getpgrp():
                    self._terminated.add(member)

    def end(self, kill_after_s: float = KILL_AFTER_S) -> list[int]:
        """Send SIGTERM to all members, and SIGKILL to those that are left after a time.

        Returns the IDs of those that survive it for `KILL_AFTER_S`, such as processes of another user.
        """
        members = self.refresh()
        for member in set(members) - self._terminated:
            _send(member, signal.SIGTERM)
        self._terminated.update(members)
        for member in members:
            _send(member, signal.SIGCONT)
        kill_at = time.monotonic() + kill_after_s
        # One scan can miss a process that is started meanwhile by one that then exits.
        while (members := self.refresh() or self.refresh()) and time.monotonic() < kill_at + KILL_AFTER_S:
            if time.monotonic() >= kill_at:
                for member in members:
                    _send(member, signal.SIGKILL)
            time.sleep(_POLL_S)
        return sorted(member.pid for member in members)


def was_stopped(returncode: int, received: Collection[int]) -> bool:
    """Return whether a command was stopped. One that ends by its own choice may leave a daemon behind on purpose."""
    return returncode < 0 or not STOP_SIGNALS.isdisjoint(received)


def run_with_timeout(command: Sequence[str], timeout_s: float, **options: Any) -> int:
    """Run a command with the options of `subprocess.Popen`, and return its exit status.

    Raises OSError, or subprocess.TimeoutExpired once the command and its descendants have ended.
    """
    with subprocess.Popen(command, **options) as process:
        try:
            return process.wait(timeout_s)
        finally:
            if process.returncode is None:
                ProcessTree(process.pid).end()


def _has_exited(process: psutil.Process) -> bool:
    try:
        # A process is listed as a zombie as soon as its main thread has exited.
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
    except psutil.NoSuchProcess:
        return True


def _send(process: psutil.Process, number: int) -> None:
    with suppress(psutil.Error):
        process.send_signal(number)
