"""A process that tells its parent whether a signal was sent to their whole process group. See
`node.processes.sidecar.wrapped.relay`.

It runs with all signals blocked, so they stay pending until the parent asks. Its standard output is a socket, on
which it gets a signal's number and responds with whether it had that signal. It imports nothing of Lictor's.
"""

import os
import select
import signal

SOCKET = 1
LATE_S = 0.01
"""How long to wait for a signal. systemd signals the processes of a unit one by one."""
EXPIRY_S = 1.0


def main() -> None:
    """Respond until the parent closes the socket."""
    unclaimed: set[signal.Signals | int] = set()
    while True:
        if not select.select([SOCKET], [], [], EXPIRY_S)[0]:
            # The parent did not get these, so they must not be mistaken for a later signal.
            for number in unclaimed:
                signal.sigtimedwait([number], 0)
            unclaimed = set(signal.sigpending())
        elif question := os.read(SOCKET, 1):
            os.write(SOCKET, bytes([signal.sigtimedwait(question, LATE_S) is not None]))
            unclaimed.clear()
        else:
            return


if __name__ == "__main__":
    main()
