"""Mesh calls between peers, with real agents and sidecars. Both clusters are named ``dc1``."""

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support.datacenters.peers import resolve, why
from tests.support.nodes.federation import Datacenter
from tests.support.nodes.peering import clusters, export, peer
from tests.support.nodes.small_mesh import poll
from tests.support.ports import free_ports
from tests.support.sidecars.agentless import naming
from tests.support.sidecars.linked_mesh import Workload, allow

pytestmark = pytest.mark.slow

ALLOW_BY_DEFAULT = 'default_intention_policy = "allow"'


async def pairs(cluster: Datacenter) -> set[tuple[str, str]]:
    await cluster.get("/v1/mesh/status?fresh")
    rows = (await cluster.get("/v1/mesh/traffic"))["Pairs"]
    return {(row["Source"], row["Destination"]) for row in rows if row["Calls"]}


async def problems(cluster: Datacenter) -> list[Any]:
    return [row["Text"] for row in (await cluster.get("/v1/mesh/status?fresh"))["Troubles"] if row["Level"] < 3]


async def test_a_call_needs_an_export_and_an_intention_for_the_peer(tmp_path: Path) -> None:
    options: dict[str, Any] = {"us": {"clients": 1}, "eu": {"acl": True, "settings": ALLOW_BY_DEFAULT}}
    async with clusters(tmp_path, **options) as made, AsyncExitStack() as stack:
        us, eu = made["us"], made["eu"]
        await Workload(stack, eu, "api").start(handler=naming("eu"))
        web = await Workload(stack, us, "web", "client-1").start("api@eu.peer")
        assert "peer eu is not linked" in await why(us, "web", "api", "certificate")
        await peer(us, eu, "us", "eu")
        assert "is not exported" in await why(us, "web", "api", "not-registered")
        assert "api is not exported to peer us" in await why(eu, "web@us.peer", "api", "denied")

        await export(eu, us=["api"])
        await allow(eu, "*", "api")
        assert "no intention for peer us" in await why(us, "web", "api@eu.peer", "denied")
        assert await web.call("api") == ""
        assert "-from peer:us/web -to api" in await why(eu, "web@us.peer", "api", "denied")

        await allow(eu, "web", "api", Peer="us")
        await web.until_reply("api", "eu")
        assert "1 of 1 instances were probed" in await why(us, "web", "api", "nothing")
        await poll(lambda: pairs(us), lambda seen: seen == {("web", "api@eu.peer")})
        await poll(lambda: pairs(eu), lambda seen: seen == {("web@us.peer", "api")})
        await poll(lambda: problems(us), lambda found: not found)
        (address,) = await resolve(us, "api.virtual.eu.consul")
        assert await resolve(us, "api.virtual.eu.peer.consul") == [address]
        assert await resolve(us, "api.virtual.consul") == []

        # The destination enforces the export. The caller does not learn of the change.
        live = await web.connect("api")
        assert await live.ask() == "eu"
        await us.stop("server-1")
        await export(eu, us=["other"])
        await live.closed()
        assert await web.call("api") == ""
        await export(eu, us=["api"])
        await web.until_reply("api", "eu")

        live = await web.connect("api")
        assert await live.ask() == "eu"
        assert (await eu.request("DELETE", "/v1/peering/us")).status == 200
        await live.closed()
        assert await web.call("api") == ""


async def test_an_ingress_gateway_fails_over_to_a_peer(tmp_path: Path) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\neu")

    async with (
        clusters(tmp_path, us={}, eu={}) as made,
        AsyncExitStack() as stack,
        aiohttp.ClientSession() as session,
    ):
        us, eu, (port,) = made["us"], made["eu"], free_ports(1)
        await peer(us, eu, "us", "eu")
        await export(eu, us=["shop"])
        await allow(eu, "edge", "shop", Peer="us")
        await Workload(stack, eu, "shop").start(handler=serve)
        rule = {"Services": [{"Name": "api"}]}
        for entry in (
            {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
            {
                "Kind": "service-resolver",
                "Name": "api",
                "Failover": {"*": {"Targets": [{"Peer": "eu", "Service": "shop"}]}},
            },
            {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": port, "Protocol": "http"}]},
            {"Kind": "http-route", "Name": "all", "Parents": [{"Name": "edge"}], "Rules": [rule]},
        ):
            await us.put("/v1/config", entry)
        await Workload(stack, us, "edge").start(gateway="api-gateway", config={"bind_address": "127.0.0.1"})

        async def get() -> str:
            with suppress(aiohttp.ClientError):
                async with session.get(f"http://127.0.0.1:{port}/") as response:
                    return await response.text()
            return ""

        await poll(get, lambda text: text == "eu")
        assert "The calls go to peer eu" in await why(us, "edge", "api", "nothing")
        await poll(lambda: pairs(us), lambda seen: seen == {("edge", "api@eu.peer")})
        await poll(lambda: problems(us), lambda found: not found)
