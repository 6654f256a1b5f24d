"""Linked clusters that are rebuilt, restored, rolled back or copied."""

from __future__ import annotations

import asyncio
import shutil
from functools import partial
from pathlib import Path
from typing import Any

from tests.e2e.test_peer_traffic import resolve
from tests.e2e.test_peering import addresses, register
from tests.support.federation import Datacenter, federation
from tests.support.peering import clusters, export, peer, wait_until


async def write_history(cluster: Datacenter) -> None:
    """Advance the log beyond the index that a rebuilt or restored cluster reaches in a test."""
    await asyncio.gather(*(cluster.put(f"/v1/kv/history/{number}", b"") for number in range(60)))


async def blocking(cluster: Datacenter, path: str, node: str) -> asyncio.Future[Any]:
    """Start a blocking query at the current index."""
    index = (await cluster.request("GET", f"{path}&stale", node=node)).headers["X-Consul-Index"]
    return asyncio.ensure_future(cluster.get(f"{path}&index={index}", node=node))


async def test_a_rebuilt_peer_replaces_the_data_of_the_old_one(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={"clients": 1}, eu={}, rebuilt={}) as made:
        us, eu, rebuilt = made["us"], made["eu"], made["rebuilt"]
        await write_history(eu)
        for cluster, address in ((eu, "192.0.2.1"), (rebuilt, "192.0.2.2")):
            await register(cluster, "api", address)
            await export(cluster, us=["api"])
        await peer(us, eu, "us", "eu")
        assert await resolve(us, "api.service.eu.peer.consul") == ["192.0.2.1"]
        waiting = [await blocking(us, "/v1/health/service/api?peer=eu", node) for node in us.nodes]
        await eu.stop()
        await peer(us, rebuilt, "us", "eu")
        assert [row["Node"]["Address"] for (row,) in await asyncio.gather(*waiting)] == ["192.0.2.2"] * 2
        assert await addresses(us, "api", "eu", node="client-1") == ["192.0.2.2"]
        assert await resolve(us, "api.service.eu.peer.consul") == ["192.0.2.2"]

        async def trusted() -> list[str]:
            return [row["TrustDomain"] for row in (await us.backend().query("connect.linked_trust")).value]

        await wait_until(trusted, [(await rebuilt.get("/v1/connect/ca/roots"))["TrustDomain"]])


async def test_a_datacenter_whose_disks_were_rolled_back_is_followed(tmp_path: Path) -> None:
    async with federation(tmp_path, clients=1) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        disk, old_disk = dc2.config.node("server-1").data_dir, tmp_path / "old-disk"
        await register(dc2, "api", "192.0.2.1")
        await dc2.stop()
        shutil.copytree(disk, old_disk)
        await dc2.start("server-1")
        await write_history(dc2)
        await register(dc2, "api", "192.0.2.2")
        await dc1.wait_for_links({"dc2": "up"})
        await wait_until(partial(resolve, dc1, "api.service.dc2.consul"), ["192.0.2.2"])
        waiting = [await blocking(dc1, "/v1/health/service/api?dc=dc2", node) for node in dc1.nodes]
        await dc2.stop()
        shutil.rmtree(disk)
        old_disk.rename(disk)
        await dc2.start("server-1")
        assert [row["Node"]["Address"] for (row,) in await asyncio.gather(*waiting)] == ["192.0.2.1"] * 2
        assert await resolve(dc1, "api.service.dc2.consul") == ["192.0.2.1"]
