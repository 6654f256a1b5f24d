"""Envoy sidecars as callers and destinations across a federation and a peering, directly and through gateways."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest

from tests.support.datacenters.status import advised, lictor
from tests.support.envoy.across_clusters import EnvoyWorkload, live, set_sources
from tests.support.envoy.sidecars import need_envoy
from tests.support.gateways.mesh_gateways import Gateway
from tests.support.nodes.federation import federation
from tests.support.nodes.peering import export, peer
from tests.support.nodes.small_mesh import poll
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Handler
from tests.support.sidecars.linked_mesh import Workload, allow

pytestmark = pytest.mark.slow


def http_naming(name: str) -> Handler:
    """An app that responds to each request of a persistent connection with its own name."""

    async def handler(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            if line == b"\r\n":
                writer.write(f"HTTP/1.1 200 OK\r\ncontent-length: {len(name)}\r\n\r\n{name}".encode())

    return handler


async def until_response(port: int, expected: str) -> None:
    async with aiohttp.ClientSession() as session:

        async def get() -> str:
            async with session.get(f"http://127.0.0.1:{port}/") as response:
                return await response.text()

        await poll(get, lambda body: body == expected)


async def test_envoy_calls_and_is_called_across_clusters(tmp_path: Path) -> None:
    need_envoy()
    async with federation(tmp_path, datacenters=0) as fed, AsyncExitStack() as stack:
        dc1, dc2 = fed.add("dc1", xds=True), fed.add("dc2", join="dc1")
        await asyncio.gather(dc1.start(), dc2.start())
        await fed.wait_for_mesh()
        eu = fed.add("eu", has_key=False)
        await eu.start()
        await peer(eu, dc1, "eu", "us")
        await export(dc1, eu=["api"])
        await export(eu, us=["db", "site"])
        await allow(dc2, "api", "db")
        await allow(eu, "api", "db", Peer="us")
        failover = {"*": {"Targets": [{"Service": "none", "Datacenter": "dc2"}, {"Service": "db", "Peer": "eu"}]}}
        await dc1.put("/v1/config", {"Kind": "service-resolver", "Name": "any", "Failover": failover})
        await allow(dc2, "api", "site")
        await allow(eu, "api", "site", Peer="us")
        failover = {"*": {"Targets": [{"Peer": "eu"}, {"Datacenter": "dc1"}]}}
        await dc1.put("/v1/config", {"Kind": "service-defaults", "Name": "site", "Protocol": "http"})
        await dc1.put("/v1/config", {"Kind": "service-resolver", "Name": "site", "Failover": failover})
        failover = {"*": {"Targets": [{"Service": "db", "Peer": "eu"}]}}
        await dc1.put("/v1/config", {"Kind": "service-resolver", "Name": "cache", "Failover": failover})
        await allow(dc2, "api", "cache")
        await Workload(stack, dc2, "cache").start()
        near, far = await Gateway(stack, dc1).start(), await Gateway(stack, eu).start()
        gateway_dc2 = await Gateway(stack, dc2).start()
        for cluster in (dc2, eu):
            await Workload(stack, cluster, "db").start()
            await Workload(stack, cluster, "site").start(handler=http_naming(cluster.name))
        await Workload(stack, dc1, "site").start(handler=http_naming("dc1"))  # no intention allows calls to it
        envoy = await EnvoyWorkload(stack, dc1, "api").run(
            federated={"DestinationName": "db", "Datacenter": "dc2"},
            peered={"DestinationName": "db", "DestinationPeer": "eu"},
            failover={"DestinationName": "any", "MeshGateway": {"Mode": "local"}},
            unlinked={"DestinationName": "site", "Datacenter": "dc9"},
            site={"DestinationName": "site", "Datacenter": "dc2", "MeshGateway": {"Mode": "local"}},
            remote={"DestinationName": "cache", "Datacenter": "dc2", "MeshGateway": {"Mode": "remote"}},
        )
        web_dc2, web_eu = await Workload(stack, dc2, "web").start("api@dc1"), Workload(stack, eu, "web")
        await web_eu.start("api@us.peer")

        # As the caller: directly, through the peer's gateway, and through both gateways.
        to_dc2, to_eu = await live(envoy, "federated", "db@dc2"), await live(envoy, "peered", "db@eu")
        assert (far.relayed("inbound") > 0, near.relayed("outbound")) == (True, 0)
        await envoy.until_reply("failover", "db@eu")
        assert near.relayed("outbound")

        # Both targets have the local gateway's address, but do not share pooled connections.
        await until_response(envoy.ports["site"], "dc2")
        for enable, expected in (("true", "eu"), ("false", "dc2")):
            await dc2.put(f"/v1/agent/service/maintenance/site-1?enable={enable}")
            await until_response(envoy.ports["site"], expected)

        # Envoy leaves a datacenter whose gateways are down, even if they still accept connections.
        await envoy.until_reply("remote", "cache@dc2")
        for enable, expected, reply in (("true", "eu", "db@eu"), ("false", "dc2", "cache@dc2")):
            await dc2.put(f"/v1/agent/service/maintenance/{gateway_dc2.instance}?enable={enable}")
            await until_response(envoy.ports["site"], expected)
            await envoy.until_reply("remote", reply)
            why = await dc1.get("/v1/mesh/why?source=api&destination=site@dc2")
            assert ("The calls go to peer eu" in why["Text"]) == (expected == "eu")
        assert "api to db@eu.peer" in (await dc1.get("/v1/mesh/status"))["UnverifiedCalls"]

        # Only the target that receives the calls counts, whatever the later ones would allow or deny.
        await allow(dc2, "api", "site", Action="deny")
        why = await poll(
            lambda: dc1.get("/v1/mesh/why?source=api&destination=site@dc2"), lambda why: why["Cause"] == "denied"
        )
        assert "site-1 on server-1@dc2" in why["Text"]
        await lictor(dc1, *advised(why, "intentions create"))
        await until_response(envoy.ports["site"], "dc2")
        why = await dc1.get("/v1/mesh/why?source=api&destination=site@dc9")
        assert (why["Cause"], "datacenter dc9 is not linked" in why["Text"]) == ("nothing", True)

        # The agent probes in place of Envoy, on the same path.
        before = far.relayed("inbound")
        why = await dc1.get("/v1/mesh/why?source=api&destination=db@eu.peer")
        assert (why["Cause"], far.relayed("inbound")) == ("nothing", before + 1)

        # As the destination: a wildcard matches a federated caller, and never a peer's.
        anyone, other = {"Name": "*", "Action": "allow"}, {"Name": "other", "Peer": "eu", "Action": "allow"}
        await set_sources(dc1, anyone, other)
        from_dc2 = await live(web_dc2, "api", "api@dc1")

        async def denied() -> set[str]:
            assert await web_eu.call("api") == ""
            return {pair["Source"] for pair in (await dc1.get("/v1/mesh/traffic"))["Pairs"] if pair["Refusals"]}

        await poll(denied, lambda sources: "web@eu.peer" in sources)
        # Removing a source would drain the peer's common filter chain, which web uses until Envoy has its own.
        await set_sources(dc1, anyone, other, {"Name": "web", "Peer": "eu", "Action": "allow"})
        from_eu = await live(web_eu, "api", "api@dc1")
        assert near.relayed("inbound")

        leaf = web_eu.config.leaf
        for cluster in (dc1, eu):
            await cluster.put("/v1/connect/ca/rotate")
        await eventually(lambda: web_eu.config.leaf != leaf and len(web_eu.config.linked_trust[0].roots) == 2)
        assert (await web_eu.call("api"), await envoy.call("peered")) == ("api@dc1", "db@eu")

        # A revocation applies only to the identities of the cluster that issued it.
        await dc2.put("/v1/connect/revocations", {"Kind": "service", "Value": "web"})
        await from_dc2.closed()
        why = await poll(  # the caller's own sidecar may close the connection before dc1 has the revocation
            lambda: dc1.get("/v1/mesh/why?source=web@dc2&destination=api"), lambda why: why["Cause"] == "revoked"
        )
        assert "revoked in datacenter dc2" in why["Text"]
        why = await dc1.get("/v1/mesh/why?source=web@eu.peer&destination=api")
        assert why["Text"].startswith("no problem was found"), "the caller's side cannot be verified from here"
        assert (await dc1.get("/v1/mesh/why?source=web@dc9&destination=api"))["Cause"] == "certificate"
        await dc2.put("/v1/connect/revocations", {"Kind": "instance", "Value": "db-1"})
        await to_dc2.closed()
        assert (await from_eu.ask(), await to_eu.ask()) == ("api@dc1", "db@eu")

        # Envoy leaves a datacenter whose link is down, although its last known gateways are healthy.
        await until_response(envoy.ports["site"], "dc2")
        await dc2.stop()
        await until_response(envoy.ports["site"], "eu")

        # Deleting the peering ends the calls in both directions, although the peer cannot learn of it.
        await eu.stop()
        assert (await dc1.request("DELETE", "/v1/peering/eu")).status == 200
        await from_eu.closed()
        await to_eu.closed()
        assert await web_eu.call("api") == ""


@pytest.mark.parametrize("link", ["federation", "peering"])
async def test_an_envoy_that_is_revoked_on_its_node_gets_no_calls_from_another_cluster(
    tmp_path: Path, link: str
) -> None:
    need_envoy()
    async with federation(tmp_path, datacenters=0) as fed, AsyncExitStack() as stack:
        dc1 = fed.add("dc1", xds=True)
        dc2 = fed.add("dc2", xds=True, **({"join": "dc1"} if link == "federation" else {"has_key": False}))
        await asyncio.gather(dc1.start(), dc2.start())
        if link == "peering":
            await peer(dc2, dc1, "eu", "us")
            await export(dc2, us=["db"])
        await allow(dc2, "web", "db", **({"Peer": "us"} if link == "peering" else {}))
        await EnvoyWorkload(stack, dc2, "db").run()
        cluster = {"DestinationPeer": "eu"} if link == "peering" else {"Datacenter": "dc2"}
        web = await EnvoyWorkload(stack, dc1, "web").run(db={"DestinationName": "db", **cluster})
        connection = await live(web, "db", "db@dc2")

        await dc2.put("/v1/connect/revocations", {"Kind": "node-instance", "Value": "db-1", "Node": "server-1"})
        await web.until_reply("db", "")
        await connection.closed()
        await lictor(dc2, "identity", "restore", "-service-id", "db-1", "-node", "server-1")
        await web.until_reply("db", "db@dc2")
