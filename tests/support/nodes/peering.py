"""Peered clusters inside one event loop. Unless a test names them, all are called ``dc1``.

async with clusters(tmp_path, us={}, eu={"clients": 1}) as made:
    await peer(made["us"], made["eu"], "us", "eu")
    await export(made["eu"], us=["api"])
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.nodes.federation import Datacenter, Federation
from tests.support.promises import PATIENCE_S, eventually


@contextlib.asynccontextmanager
async def clusters(directory: Path, **options: dict[str, Any]) -> AsyncIterator[Federation]:
    """Run clusters that are not linked. ``options``: by label, the arguments of `Federation.add`."""
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=PATIENCE_S)) as session:
        made = Federation(directory, session)
        try:
            for label, chosen in options.items():
                made.add(label, **{"name": "dc1", "has_key": False, **chosen})
            await asyncio.gather(*(cluster.start() for cluster in made.datacenters.values()))
            yield made
        finally:
            await made.close()


async def wait_for_state(cluster: Datacenter, name: str, state: str, node: str = "server-1") -> None:
    async def read() -> str:
        return str((await cluster.get(f"/v1/peering/{name}", node=node))["State"])

    await eventually(read, equals=state)


async def generate_token(cluster: Datacenter, name: str, **fields: Any) -> str:
    response = await cluster.request("POST", "/v1/peering/token", {"PeerName": name, **fields})
    assert response.status == 200, response.text
    return str(response.json()["PeeringToken"])


async def establish(cluster: Datacenter, name: str, token: str) -> tuple[int, str]:
    response = await cluster.request("POST", "/v1/peering/establish", {"PeerName": name, "PeeringToken": token})
    return response.status, response.text


async def peer(dialer: Datacenter, acceptor: Datacenter, dialer_name: str, acceptor_name: str, **fields: Any) -> None:
    """Peer two clusters, each under the name that the other one uses for it, and wait until both are active."""
    token = await generate_token(acceptor, dialer_name, **fields)
    assert await establish(dialer, acceptor_name, token) == (200, "{}")
    await wait_for_state(dialer, acceptor_name, "ACTIVE")
    await wait_for_state(acceptor, dialer_name, "ACTIVE")


async def export(cluster: Datacenter, **services_by_peer: Sequence[str]) -> None:
    """Replace the cluster's ``exported-services`` entry."""
    services = [
        {"Name": name, "Consumers": [{"Peer": peer}]} for peer, names in services_by_peer.items() for name in names
    ]
    await cluster.put("/v1/config", {"Kind": "exported-services", "Name": "default", "Services": services})
