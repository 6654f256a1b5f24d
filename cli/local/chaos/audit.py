"""The audit after a chaos run: every server must have its own datacenter's acknowledged writes, and no others."""

import asyncio
import base64
import time
from dataclasses import dataclass
from typing import Any

import aiohttp

from cli.local.chaos.history import READ, Operation
from cli.local.chaos.workload import Recorder, key_prefix
from node.api.client.subjects.catalog import SERVICES_PATH
from node.api.client.subjects.intentions import INTENTIONS_PATH
from node.api.client.subjects.kv import key_path
lazy from node.api.client.results import IntentionRow, KVEntry

AUDIT_TIMEOUT_S = 20.0
"""How long a server is given to find a leader, and to replicate the intentions of the primary datacenter."""
_RETRY_S = 0.1


class Unavailable(Exception):
    """A server served no consistent read, although the faults have ended. The message is its last error."""


@dataclass(frozen=True)
class Contents:
    """What consistent reads at one server returned."""

    services: set[str]
    intentions: set[tuple[str, str]]
    values: dict[str, str]


def lost(contents: Contents, recorder: Recorder, datacenter: str) -> list[str]:
    """Return the acknowledged registrations and intentions that a datacenter lacks. Intentions are global."""
    services = {name for name in recorder.services if recorder.destinations[name] == datacenter}
    return [
        *(f"service {name}" for name in sorted(services - contents.services)),
        *(f"intention {a} => {b}" for a, b in sorted(recorder.intentions - contents.intentions)),
    ]


def misplaced(contents: Contents, recorder: Recorder, datacenter: str) -> list[str]:
    """Return the registrations in a datacenter that were sent to another, whether acknowledged or not."""
    return [
        f"service {name} was registered in {destination}, but is in {datacenter}"
        for name in sorted(contents.services)
        if (destination := recorder.destinations.get(name, datacenter)) != datacenter
    ]


async def audit(node: str, address: str, datacenter: str, recorder: Recorder, seed: int) -> Contents:
    """Read a server's data without ``?dc=``, and add the final value of each key to the history.

    Raises :class:`Unavailable`.
    """
    deadline = time.monotonic() + AUDIT_TIMEOUT_S
    async with aiohttp.ClientSession(f"http://{address}", timeout=aiohttp.ClientTimeout(total=5)) as http:
        while True:
            invoked_s = recorder.now_s()
            is_late = time.monotonic() > deadline
            try:
                contents = await _read(http, key_prefix(seed))
                if is_late or not datacenter or recorder.intentions <= contents.intentions:
                    break
            except Unavailable:
                if is_late:
                    raise
            await asyncio.sleep(_RETRY_S)
    returned_s = recorder.now_s()
    recorder.operations += [
        Operation(
            "audit", key, READ, invoked_s, returned_s, value=contents.values.get(key), mode="consistent", node=node,
            datacenter=datacenter,
        )
        for key in sorted({op.key for op in recorder.operations})
    ]  # fmt: skip
    return contents


async def _read(http: aiohttp.ClientSession, prefix: str) -> Contents:
    async def get(path: str) -> Any:
        try:
            async with http.get(path) as response:
                if response.status == 404:
                    return []
                if not response.ok:
                    raise Unavailable(f"GET {path}: {response.status} {(await response.text()).strip()}")
                return await response.json()
        except (aiohttp.ClientError, TimeoutError) as error:
            raise Unavailable(f"GET {path}: {str(error) or 'no response'}") from None

    services = await get(f"{SERVICES_PATH}?consistent")
    intentions: list[IntentionRow] = await get(f"{INTENTIONS_PATH}?consistent")
    keys: list[KVEntry] = await get(f"{key_path(prefix)}?recurse&consistent")
    return Contents(
        set(services),
        {(row["SourceName"], row["DestinationName"]) for row in intentions},
        {row["Key"]: base64.b64decode(row["Value"] or "").decode() for row in keys},
    )
