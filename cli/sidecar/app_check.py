"""The health check that Lictor adds when it registers an instance for the user."""

from __future__ import annotations

from typing import Any

from raftstate.model.address import host_port

APP_CHECK = "App listening"


def app_check(address: str, port: int, *, supervised: bool = False) -> dict[str, Any]:
    """Return a check that passes only while the app is listening.

    A ``supervised`` app is started by Lictor, which waits for the check to pass. Any other app may start after its
    sidecar, so its check starts as passing, and the first failure does not count.
    """
    check = {"Name": APP_CHECK, "TCP": host_port(address, port)}
    if supervised:
        return {**check, "Interval": "1s"}
    return {**check, "Interval": "5s", "FailuresBeforeCritical": 2, "Status": "passing"}
