"""The health checks that Lictor adds to an instance.

If Lictor registers the instance, an app with a port has a TCP check. One without has a TTL check, which passes while
``lictor connect -register`` runs. Without either check, nothing would detect that the sidecar and app were killed.

A wrapped command also gets a critical check when it fails, unless a check of its port will show that. That one is
separate, so that it replaces none of the user's checks.
"""

import asyncio
import contextlib
from typing import Any

from node.api.client.client import ApiClient
from proxy.net.jobs import rounds
from raftstate.model.rows.app_check import (
    APP_CHECK,
    APP_CHECK_PREFIX,
    COMMAND_CHECK,
    SIDECAR_PROBES_NOTE,
    command_check_id,
    is_own_check,
    opts_out,
)
from raftstate.model.rows.catalog import CRITICAL, PASSING, SIDECAR_CHECK, WARNING
from raftstate.model.values.address import host_port
from raftstate.user_errors import UserFacingError

TTL = "30s"
INTERVAL_S = 10.0
_COMMAND_TTL = "8760h"
"""The check is never refreshed. Its expiry would only replace its output."""
_RESTART_TTL = "5s"
"""How long an app that has listened may take to restart, before its failure counts."""


def app_check(address: str, port: int, *, supervised: bool = False) -> dict[str, Any]:
    """Return a check that passes only while the app is listening.

    A ``supervised`` app is started by Lictor, which waits for the check to pass. Any other app may start after its
    sidecar, so its check starts as passing, and the first failure does not count.
    """
    check = {"Name": APP_CHECK, "TCP": host_port(address, port)}
    if supervised:
        return {**check, "Interval": "1s"}
    return {**check, "Interval": "5s", "FailuresBeforeCritical": 2, "Status": "passing"}


def register_check(api: ApiClient, instance: str, deregister_after: str = "") -> None:
    """Register the TTL check with the agent. The instance is deregistered once it has been critical for
    ``deregister_after``.

    Raises UserFacingError.
    """
    check = {
        "CheckID": _check_id(instance),
        "Name": SIDECAR_CHECK,
        "ServiceID": instance,
        "TTL": TTL,
        "Status": "passing",
        **({"DeregisterCriticalServiceAfter": deregister_after} if deregister_after else {}),
    }
    api.agent.register_check(check)


async def keep_passing(api: ApiClient, instance: str) -> None:
    """Refresh the TTL check periodically, starting now: registering an expired check again leaves it critical."""
    for _ in rounds():
        # The configuration stream already reports an agent that is down, or an instance that was deregistered.
        with contextlib.suppress(UserFacingError):
            await asyncio.to_thread(api.agent.pass_check, _check_id(instance))
        await asyncio.sleep(INTERVAL_S)


def _check_id(instance: str) -> str:
    return f"service:{instance}"


def report_failure(api: ApiClient, instance: str, failure: str) -> None:
    """Make an instance critical because its command has failed, until `clear_failure`. Raises UserFacingError."""
    check_id = command_check_id(instance)
    check = {"CheckID": check_id, "Name": COMMAND_CHECK, "ServiceID": instance, "TTL": _COMMAND_TTL}
    api.agent.register_check(check | {"Status": WARNING})  # the catalog gets an output only with a new status
    api.agent.update_check(check_id, CRITICAL, failure)


def report_server_failure(api: ApiClient, instance: str, failure: str) -> None:
    """Like `report_failure`, for an app with a port, if no other check will fail. Raises UserFacingError."""
    service = api.agent.services().fetch().get(instance)
    checks = {id: check for id, check in api.agent.checks().fetch().items() if check["ServiceID"] == instance}
    if service is None or opts_out(service["Meta"] or {}):
        return
    if any(is_own_check(id, check["Name"]) for id, check in checks.items()):
        return
    listening = checks.get(APP_CHECK_PREFIX + instance)
    if listening is None:
        report_failure(api, instance, failure)
    elif listening["Notes"] == SIDECAR_PROBES_NOTE:  # and this sidecar is about to exit
        check_id = command_check_id(instance)
        check = {"CheckID": check_id, "Name": COMMAND_CHECK, "ServiceID": instance, "TTL": _RESTART_TTL}
        api.agent.register_check(check | {"Status": PASSING})
        api.agent.update_check(check_id, PASSING, failure)


def clear_failure(api: ApiClient, instance: str) -> None:
    """Remove the check of `report_failure`, if there is one. Raises UserFacingError."""
    check_id = command_check_id(instance)
    failures = api.agent.checks({"filter": f'Name == "{COMMAND_CHECK}"'}).fetch()
    if check_id in failures:  # the agent would log a warning about an unknown one
        api.agent.deregister_check(check_id)
