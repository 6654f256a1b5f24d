"""Lets ``systemctl reload`` wait for the result of a reload, which a signal alone cannot report.

``python -m node.host.reload PID`` is the ``ExecReload`` of the agent's unit. Proxies use
`node.processes.sidecar.reload`.
"""

import os
import signal
import socket
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from proxy.logs.console import note

SUCCEEDED = "ok"
START_TIMEOUT_S = 60.0
"""How long the reloading process may take to connect."""
AGENT_TIMEOUT_S = 120.0
RESULT_BYTES_MAX = 4096


def _address() -> str:
    """Return the socket's path. The processes of a systemd unit share an invocation ID and a private ``/tmp``."""
    invocation = os.environ.get("INVOCATION_ID", "")
    return os.path.join(tempfile.gettempdir(), f"lictor-reload-{invocation}") if invocation else ""


class ReloadReport:
    """A process's connection to the command that waits for its reload. It does nothing if no command is waiting."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.setblocking(False)
        with suppress(OSError):
            if address := _address():
                self._socket.connect(address)

    def finish(self, result: str) -> None:
        """Send `SUCCEEDED`, or why the reload failed. Only the first call has an effect."""
        with self._socket, suppress(OSError):
            self._socket.send(result.encode()[:RESULT_BYTES_MAX])


def signal_and_wait(pid: int, number: signal.Signals, timeout_s: float) -> str:
    """Signal a process of this unit, and return `SUCCEEDED` or why its reload failed. Raises OSError."""
    if not (address := _address()):
        return f"INVOCATION_ID is not set: use systemctl reload, or send the process {number.name}"
    with socket.socket(socket.AF_UNIX) as listener:
        Path(address).unlink(missing_ok=True)
        listener.bind(address)
        try:
            listener.listen()
            os.kill(pid, number)
            return _result(listener, timeout_s)
        finally:
            Path(address).unlink(missing_ok=True)


def _result(listener: socket.socket, timeout_s: float) -> str:
    listener.settimeout(START_TIMEOUT_S)
    try:
        connection, _ = listener.accept()
        with connection:
            connection.settimeout(timeout_s)
            result = connection.recv(RESULT_BYTES_MAX).decode(errors="replace")
    except TimeoutError:
        return "the reload did not finish in time; see the unit's log"
    return result or "the new process exited; see its output"


def main() -> None:
    """Reload the agent whose PID is on the command line, and exit with 1 if that fails."""
    result = signal_and_wait(int(sys.argv[1]), signal.SIGHUP, AGENT_TIMEOUT_S)
    if result != SUCCEEDED:
        note(f"Error: reload failed, and the agent keeps its configuration: {result}")
        sys.exit(1)


if __name__ == "__main__":
    main()
