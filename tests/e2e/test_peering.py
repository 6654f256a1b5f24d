"""Cluster peering between whole nodes: establishing, exports, reads, outages and deletion."""

from __future__ import annotations

import asyncio
import base64
import json
from functools import partial
from pathlib import Path
from typing import Any

from tests.support.federation import Datacenter
from tests.support.peering import clusters, establish, export, generate_token, peer, wait_for_state, wait_until


async def register(cluster: Datacenter, service: str, address: str, **fields: Any) -> None:
    check = {"CheckID": service, "ServiceID": service, "Name": "up", "Status": "passing", "Output": "private"}
    body = {"Node": f"{service}-host", "Address": address, "Service": {"Service": service, "Port": 80, **fields}}
    await cluster.put("/v1/catalog/register", {**body, "Check": check})


async def addresses(cluster: Datacenter, service: str, peer_name: str, **options: Any) -> list[str] | str:
    response = await cluster.request("GET", f"/v1/health/service/{service}?peer={peer_name}", **options)
    return [row["Node"]["Address"] for row in response.json()] if response.status == 200 else response.text


async def test_the_life_of_a_peering(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={"clients": 1, "dialable": False}, eu={}) as made:
        us, eu = made["us"], made["eu"]
        await register(eu, "api", "192.0.2.1", Tags=["v1"])
        await register(eu, "db", "192.0.2.2")
        await register(us, "web", "192.0.2.3")
        assert "cannot be dialed" in (await us.request("POST", "/v1/peering/token", {"PeerName": "eu"})).text

        # The requests of Consul's Go client and of Terraform.
        assert await eu.get("/v1/peerings") == []
        assert (await eu.request("GET", "/v1/peering/dc1")).status == 404
        outside = await generate_token(eu, "dc1", ServerExternalAddresses=["192.0.2.9:8502"])
        assert json.loads(base64.b64decode(outside))["ServerAddresses"] == ["192.0.2.9:8502"]
        replaced = await generate_token(eu, "dc1")
        token = await generate_token(eu, "dc1", Meta={"foo": "bar"}, Partition="")
        pending = await eu.get("/v1/peering/dc1")
        assert (pending["State"], pending["Meta"], await eu.get("/v1/peerings")) == (
            "PENDING",
            {"foo": "bar"},
            [pending],
        )
        assert "has been used or replaced" in (await establish(us, "eu", replaced))[1]
        assert "cannot peer with itself" in (await establish(eu, "me", token))[1]
        assert await us.get("/v1/peerings") == []
        waiting = asyncio.ensure_future(us.get("/v1/health/service/api?peer=eu&index=1", node="client-1"))
        await export(eu, dc1=["api"])
        await export(us, eu=["*"])
        assert await establish(us, "eu", token) == (200, "{}")
        row = await us.get("/v1/peering/eu")
        assert (row["State"], row["PeerID"], len(row["PeerCAPems"])) == ("ESTABLISHING", pending["ID"], 1)
        assert row["PeerServerAddresses"] == [eu.config.servers()[0].rpc_endpoint]
        (instance,) = await waiting
        assert (instance["Service"]["PeerName"], instance["Checks"][0]["Output"]) == ("eu", "")
        await wait_for_state(us, "eu", "ACTIVE")
        await wait_for_state(eu, "dc1", "ACTIVE")
        assert "has been used" in (await establish(us, "eu", token))[1]
        assert "already peered" in (await establish(us, "again", await generate_token(eu, "other")))[1]
        assert await us.get("/v1/catalog/datacenters") == await eu.get("/v1/catalog/datacenters") == ["dc1"]

        # Reads in both directions, of exported services only.
        assert await addresses(eu, "web", "dc1") == ["192.0.2.3"]
        assert await eu.get("/v1/catalog/services?peer=dc1") == {"web": []}
        assert await us.get("/v1/exported-services") == [{"Service": "web", "Consumers": {"Peers": ["eu"]}}]
        assert await us.get("/v1/imported-services") == [{"Service": "api", "SourcePeer": "eu"}]
        for node in ("server-1", "client-1"):
            get = partial(us.get, node=node)
            assert await addresses(us, "db", "eu", node=node) == await addresses(us, "api", "nobody", node=node) == []
            assert await get("/v1/catalog/services?peer=eu") == {"api": ["v1"]}
            assert [row["Address"] for row in await get("/v1/catalog/service/api?peer=eu&consistent")] == [
                "192.0.2.1"
            ]
            assert await get("/v1/catalog/service/api?peer=eu&tag=v2") == []
            assert [row["Node"] for row in await get("/v1/catalog/nodes?peer=eu")] == ["api-host"]
            assert list((await get("/v1/catalog/node/api-host?peer=eu"))["Services"]) == ["api"]
            assert await get("/v1/catalog/node/db-host?peer=eu") is None
            for path in ("checks/api", "state/passing", "node/api-host"):
                assert [row["CheckID"] for row in await get(f"/v1/health/{path}?peer=eu")] == ["api"]
            assert (await us.request("PUT", "/v1/kv/key?peer=eu", b"", node=node)).status == 400
            assert (await us.request("GET", "/v1/health/service/api?dc=peer:eu", node=node)).status == 500

        # A withdrawn export ends a blocking query.
        index = (await us.request("GET", "/v1/health/service/api?peer=eu")).headers["X-Consul-Index"]
        waiting = asyncio.ensure_future(us.get(f"/v1/health/service/api?peer=eu&index={index}", node="client-1"))
        await export(eu, dc1=["db"])
        assert await waiting == []
        await wait_until(partial(addresses, us, "db", "eu", node="client-1"), ["192.0.2.2"])

        # While the peer is down, the last result is served. Deleting the peering ends that, and the peer learns it.
        await eu.stop()
        await wait_for_state(us, "eu", "FAILING")
        assert await addresses(us, "db", "eu", node="client-1") == ["192.0.2.2"]
        assert "No path to peer 'eu'" in await addresses(us, "unseen", "eu")
        assert (await us.request("DELETE", "/v1/peering/eu", node="client-1")).status == 200
        assert await us.get("/v1/peerings") == []
        await wait_until(partial(addresses, us, "db", "eu", node="client-1"), [])
        await eu.start()
        await wait_for_state(eu, "dc1", "TERMINATED")
        assert await addresses(eu, "web", "dc1") == []

        # The name can be used again, and the other side can delete it too.
        await peer(us, eu, "dc1", "eu")
        await wait_until(partial(addresses, eu, "web", "dc1"), ["192.0.2.3"])
        await eu.request("DELETE", "/v1/peering/dc1")
        await wait_for_state(us, "eu", "TERMINATED")
