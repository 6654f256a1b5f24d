"""The first step of a new proxy process in a hot restart. It runs before anything can fail, even flag parsing."""

from __future__ import annotations

import os
from functools import cache

from cli.sidecar.reload import ReloadReport
from cli.sidecar.successor import PREDECESSOR_VARIABLE, get_predecessor
from node.host.service_manager import take_ownership_of_sockets


def prepare_handover() -> None:
    """Ensure that if this process exits during startup, its sockets are closed and a pending reload fails."""
    take_ownership_of_sockets()
    if PREDECESSOR_VARIABLE in os.environ:
        reload_report()
        get_predecessor()  # sends our PID, so that the old process can stop us even while we wait for the agent


@cache
def reload_report() -> ReloadReport:
    """Return the connection on which this process reports the result of the reload that started it."""
    return ReloadReport()
