"""The TTL check of an instance whose app has no port. It passes while ``lictor connect -register`` runs.

An app with a port has a TCP check. Without either check, nothing would detect that the sidecar and app were killed.
"""

from __future__ import annotations

import asyncio
import contextlib

from cli.client import Api, quote
from cli.errors import CliError
from raftstate.model.catalog import SIDECAR_CHECK

TTL = "30s"
INTERVAL_S = 10.0


def register_check(api: Api, instance: str, deregister_after: str = "") -> None:
    """Register the check with the agent. The instance is deregistered once it has been critical for
    ``deregister_after``.

    Raises :class:`CliError`.
    """
    check = {
        "CheckID": _check_id(instance),
        "Name": SIDECAR_CHECK,
        "ServiceID": instance,
        "TTL": TTL,
        "Status": "passing",
        **({"DeregisterCriticalServiceAfter": deregister_after} if deregister_after else {}),
    }
    api.put("/v1/agent/check/register", check)


async def keep_passing(api: Api, instance: str) -> None:
    """Refresh the TTL check periodically, starting now: registering an expired check again leaves it critical."""
    while True:
        # The configuration stream already reports an agent that is down, or an instance that was deregistered.
        with contextlib.suppress(CliError):
            await asyncio.to_thread(api.put, f"/v1/agent/check/pass/{quote(_check_id(instance))}")
        await asyncio.sleep(INTERVAL_S)


def _check_id(instance: str) -> str:
    return f"service:{instance}"
