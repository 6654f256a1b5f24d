"""The first step of a proxy that follows another process, taken before anything can fail, even its flags."""

from __future__ import annotations

import os
from functools import cache

from cli.sidecar.reload import ReloadReport
from cli.sidecar.successor import VARIABLE
from node.host.service_manager import own_kept_sockets


def prepare_handover() -> None:
    """Arrange that if this process exits during startup, its sockets close and a waiting reload fails."""
    own_kept_sockets()
    if VARIABLE in os.environ:
        own_reload()


@cache
def own_reload() -> ReloadReport:
    """Return the report of the reload that started this process."""
    return ReloadReport()
