"""The greedy clients of `benchmarks.control_plane.overload`."""

import asyncio
import json
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import aiohttp

from benchmarks.control_plane.overload_site import SMALL_KEYS, Api, Site


class Workload(NamedTuple):
    """A request that several clients repeat without a pause."""

    path: str
    clients: int = 16
    method: str = "GET"
    body: str = ""
    tokens: int = 1
    """How many of the readers' tokens the clients use; 0 for the management token."""
    read_pause_s: float = 0.0
    """How long a client waits after each part of a response."""


_SET_AND_DELETE = json.dumps(
    [{"KV": {"Verb": verb, "Key": f"import/{number}"}} for verb in ("set", "delete") for number in range(32)]
)
WORKLOADS = {
    "key": Workload("kv/small/{client}"),
    "renew": Workload("session/renew/{session}", method="PUT"),
    "export": Workload("kv/data/?recurse", clients=4),
    "keys": Workload("kv/data/?keys"),
    "folder": Workload("kv/data/?keys&separator=/"),
    "wide": Workload("health/service/wide", clients=50),
    "filter": Workload("health/service/wide?filter=Service.Port==1001"),
    "watchers": Workload("kv/config/?recurse&stale&index={index}", clients=200, tokens=200),
    "slow-readers": Workload("kv/data/0/?recurse", clients=20, read_pause_s=1.0),
    "services": Workload("catalog/services"),
    "instances": Workload("catalog/service/wide"),
    "nodes": Workload("catalog/nodes"),
    "checks": Workload("health/state/any"),
    "service-checks": Workload("health/checks/wide"),
    "prometheus": Workload("discovery/prometheus"),
    "ui-services": Workload("internal/ui/services"),
    "tokens": Workload("acl/tokens", tokens=0),
    "txn-tree": Workload("txn", clients=4, method="PUT", body='[{"KV": {"Verb": "get-tree", "Key": "data/"}}]'),
    # These change the data set, so they come last.
    "import": Workload("txn", clients=50, method="PUT", body=_SET_AND_DELETE, tokens=0),
    "new-token": Workload("acl/token", method="PUT", body='{"Policies": [{"Name": "reader"}]}', tokens=0),
    "delete-tree": Workload("kv/data/?recurse", clients=1, method="DELETE", tokens=0),
}
CHANGE_INTERVAL_S = 0.2


async def run_clients(
    site: Site, workload: Workload, nodes: Sequence[Api], seconds: float, *, finish: bool = False
) -> Counter[int]:
    """Return the number of responses by status, with 0 for none. ``finish``: wait for the last ones."""
    statuses: Counter[int] = Counter()
    session = site.agents[0].insist("session/create", {"TTL": "1h"})["ID"]
    tokens = site.readers[: workload.tokens] or [nodes[0].token]
    until = time.monotonic() + seconds

    async def repeat(client: int) -> None:
        node = nodes[client % len(nodes)]
        index = "0"
        headers = {"X-Consul-Token": tokens[client % len(tokens)], "Accept-Encoding": "identity"}
        while time.monotonic() < until:
            path = workload.path.format(index=index, session=session, client=client % SMALL_KEYS)
            url = f"http://{node.host}:{node.port}/v1/{path}"
            try:
                async with http.request(
                    workload.method, url, data=workload.body or None, headers=headers
                ) as response:
                    async for _ in response.content.iter_any():
                        await asyncio.sleep(workload.read_pause_s if time.monotonic() < until else 0)
                index = response.headers.get("X-Consul-Index", "0")
                statuses[response.status] += 1
            except aiohttp.ClientError:
                statuses[0] += 1

    async def change_watched_key() -> None:
        while "{index}" in workload.path:
            await asyncio.to_thread(site.servers[0].insist, "kv/config/changed", time.time())
            await asyncio.sleep(CHANGE_INTERVAL_S)

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        changes = asyncio.create_task(change_watched_key())
        with suppress(TimeoutError):
            async with asyncio.timeout(None if finish else seconds), asyncio.TaskGroup() as clients:
                for number in range(workload.clients):
                    clients.create_task(repeat(number))
        changes.cancel()
    return statuses
