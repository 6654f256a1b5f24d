"""A process that tells its parent whether a signal was sent to their whole process group. See
`node.processes.sidecar.wrapped.relay`.

It runs with all signals blocked, so they stay pending until the parent asks. Its standard output is a socket, on
which it gets a signal's number and responds with whether it had that signal. It imports nothing of Lictor's.

A parent that exits kills this process first. So if the socket closes, the parent has died, and this process kills the
command that was entrusted to it.
"""

import os
import select
import signal
from contextlib import suppress

SOCKET = 1
LATE_S = 0.01
"""How long to wait for a signal. systemd signals the processes of a unit one by one."""
EXPIRY_S = 1.0
GUARD = b"\0"
"""No signal's number. The command's process ID follows."""
PID_BYTES = 4


def _stat(pid: int) -> list[bytes]:
    """Return the fields of a process's status that follow its name; none if it does not exist."""
    with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b")")[2].split()
    return []


def _start_time(pid: int) -> list[bytes]:
    return _stat(pid)[19:20]


def kill_tree(root: int) -> None:
    """Kill a process and its descendants. Each is suspended first, so that it starts no others meanwhile."""
    members: set[int] = set()
    found = {root}
    while found:
        _send(found, signal.SIGSTOP)
        members |= found
        others = {int(name) for name in os.listdir("/proc") if name.isdigit()} - members
        found = {pid for pid in others if (stat := _stat(pid)) and int(stat[1]) in members}
    _send(members, signal.SIGKILL)


def _send(pids: set[int], number: int) -> None:
    for pid in pids:
        with suppress(OSError):  # it has exited, or belongs to another user
            os.kill(pid, number)


def _receive() -> bytes:
    with suppress(ConnectionError):  # the parent has died before it read a response
        return os.read(SOCKET, 1)
    return b""


def main() -> None:
    """Respond until the parent closes the socket."""
    unclaimed: set[signal.Signals | int] = set()
    command = 0
    started_at: list[bytes] = []
    while True:
        if not select.select([SOCKET], [], [], EXPIRY_S)[0]:
            # The parent did not get these, so they must not be mistaken for a later signal.
            for number in unclaimed:
                signal.sigtimedwait([number], 0)
            unclaimed = set(signal.sigpending())
        elif (question := _receive()) == GUARD:
            command = int.from_bytes(os.read(SOCKET, PID_BYTES))
            started_at = _start_time(command)
        elif question:
            with suppress(ConnectionError):
                os.write(SOCKET, bytes([signal.sigtimedwait(question, LATE_S) is not None]))
            unclaimed.clear()
        else:
            break
    if started_at and _start_time(command) == started_at:  # or else its ID may be another process's now
        kill_tree(command)


if __name__ == "__main__":
    main()
