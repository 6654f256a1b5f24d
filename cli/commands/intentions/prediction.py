"""Asks the agent what a plan would do to the observed calls, for ``lictor intentions learn`` and ``simulate``."""

import time
from collections.abc import Iterable
from typing import Any

from cli.api.client import Api
from cli.errors import UsageError
from cli.terminal.flags import Args, Flag, duration
lazy from node.api.desired_state.plan import Change
lazy from node.api.desired_state.rows import INTENTION, batch_operation

REMEMBERED_S = 7 * 24 * 3600.0
REPORTS_S = 4.5
"""How long a call takes to reach the servers. Sidecars and agents each report every 2 s while traffic is watched."""
READS_MAX = 6
SINCE = Flag("since", "only calls within this period (default: all of the last 7 days)", "TIME", duration)


def period_of(args: Args) -> float:
    """Return the seconds of ``-since``. Raises UsageError."""
    seconds = args.seconds("since", REMEMBERED_S)
    if seconds <= 0:
        raise UsageError("-since must be longer than 0, or no call would count")
    return seconds


def await_reports(api: Api) -> None:
    """Have the sidecars report what they have counted up to now, and wait until the servers have that."""
    deadline = time.monotonic() + REPORTS_S
    response = api.mesh.traffic().send()
    for _ in range(READS_MAX):
        if (remaining_s := deadline - time.monotonic()) > 0:
            params = {"index": response.headers.get("X-Consul-Index", "0"), "wait": f"{remaining_s * 1000:.0f}ms"}
            response = api.mesh.traffic().send(params, takes_s=remaining_s)


def simulation_of(changes: Iterable[Change], period_s: float) -> dict[str, Any]:
    """Return the body of ``/v1/mesh/simulate`` for the changes of intentions in a plan."""
    of_intentions = [change for change in changes if change.row.kind == INTENTION]
    return {
        "Intentions": [batch_operation(change.after)["Intention"] for change in of_intentions if change.after],
        "Delete": [change.before.id for change in of_intentions if change.before and not change.after],
        **({"SinceSeconds": period_s} if period_s < REMEMBERED_S else {}),
    }
