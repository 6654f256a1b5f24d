"""The first step of a proxy that replaces another process. It runs before anything can fail, even flag parsing."""

from __future__ import annotations

import os
from functools import cache

from cli.sidecar.reload import ReloadReport
from cli.sidecar.successor import VARIABLE, predecessor
from node.host.service_manager import own_kept_sockets


def prepare_handover() -> None:
    """Ensure that if this process exits during startup, its sockets are closed and a pending reload fails."""
    own_kept_sockets()
    if VARIABLE in os.environ:
        own_reload()
        predecessor()  # it needs our process id to stop us, also while we wait for the agent


@cache
def own_reload() -> ReloadReport:
    """Return the report of the reload that started this process."""
    return ReloadReport()
