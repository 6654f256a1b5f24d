"""``ExecReload`` of the sidecar and gateway units: ``python -m cli.sidecar.reload PID``.

It signals the proxy, waits for the end of the hot restart, and exits with 1 if that fails. The new process reports
the result, so this also works if the old process runs an earlier release. The new process connects as soon as it
starts, and sends `SUCCEEDED` once it has taken over.
"""

import os
import signal
import sys
from functools import cache

from node.host.reload import SUCCEEDED, ReloadReport, signal_and_wait
from node.host.service_manager import take_ownership_of_sockets
from node.processes.sidecar.errors import SidecarError
from node.processes.sidecar.successor import PREDECESSOR_VARIABLE, READY_TIMEOUT_S, get_predecessor
from proxy.logs.console import note
from proxy.net.proc import process_status
from raftstate.user_errors import UserFacingError


def reload(pid: int) -> None:
    """Reload the proxy with this process ID, and return once it is replaced. Raises UserFacingError."""
    if not _handles_reload(pid):
        raise SidecarError(f"process {pid} is starting: try again later")
    result = signal_and_wait(pid, signal.SIGUSR2, READY_TIMEOUT_S)
    if result != SUCCEEDED:
        raise SidecarError(f"reload failed, and process {pid} keeps serving: {result}")


def _handles_reload(pid: int) -> bool:
    """Whether a process catches SIGUSR2, which would otherwise kill it."""
    mask = process_status(pid).get("SigCgt")
    return mask is not None and bool(int(mask[0], 16) >> (signal.SIGUSR2 - 1) & 1)


def main() -> int:
    """Reload the process given on the command line, and return the exit code."""
    try:
        reload(int(sys.argv[1]))
    except (UserFacingError, OSError) as error:
        note(f"Error: {error}")
        return 1
    return 0


def prepare_handover() -> None:
    """Ensure that if this process exits during startup, its sockets are closed and a pending reload fails.

    This is the first step of a proxy process. It runs before anything can fail, even flag parsing.
    """
    take_ownership_of_sockets()
    if PREDECESSOR_VARIABLE in os.environ:
        reload_report()
        get_predecessor()  # sends our PID, so that the old process can stop us even while we wait for the agent


@cache
def reload_report() -> ReloadReport:
    """Return the connection on which this process reports the result of the reload that started it."""
    return ReloadReport()


if __name__ == "__main__":
    sys.exit(main())
