"""Cluster peering between whole nodes: establishing, exports, reads, outages and deletion."""

import asyncio
import base64
import json
import re
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from cli.main import main
from node.multicluster.links import local_cluster
from tests.support.consul.discovery_across_datacenters import Agent
from tests.support.datacenters.peers import addresses, register
from tests.support.diagnosis.advice import Advice
from tests.support.gateways.mesh_gateways import Gateway
from tests.support.nodes.federation import Datacenter
from tests.support.nodes.peering import clusters, establish, export, generate_token, peer, wait_for_state
from tests.support.ports import free_ports
from tests.support.promises import eventually

pytestmark = pytest.mark.slow

REPAIRS = {
    Advice("cluster._GENERATE", "peering generate-token"),
    Advice("cluster._ESTABLISH", "peering establish"),
    Advice("cluster._DELETE_PEERING", "peering delete"),
}
"""The advised commands that these tests run."""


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
        fields = json.loads(base64.b64decode(outside))
        assert fields["ManualServerAddresses"] == ["192.0.2.9:8502"]
        assert fields["ServerAddresses"] == [eu.config.servers()[0].rpc_endpoint]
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
        await eventually(partial(addresses, us, "db", "eu", node="client-1"), equals=["192.0.2.2"])

        # While the peer is down, the last result is served. Deleting the peering ends that, and the peer learns it.
        await eu.stop()
        await wait_for_state(us, "eu", "FAILING")
        assert await addresses(us, "db", "eu", node="client-1") == ["192.0.2.2"]
        assert "No path to peer 'eu'" in await addresses(us, "unseen", "eu")
        assert (await us.request("DELETE", "/v1/peering/eu", node="client-1")).status == 200
        assert await us.get("/v1/peerings") == []
        await eventually(partial(addresses, us, "db", "eu", node="client-1"), equals=[])
        await eu.start()
        await wait_for_state(eu, "dc1", "TERMINATED")
        assert await addresses(eu, "web", "dc1") == []

        # The name can be used again, and the other side can delete it too.
        await peer(us, eu, "dc1", "eu")
        await eventually(partial(addresses, eu, "web", "dc1"), equals=["192.0.2.3"])
        await eu.request("DELETE", "/v1/peering/dc1")
        await wait_for_state(us, "eu", "TERMINATED")


async def token_with(cluster: Datacenter, rules: str) -> str:
    policy = await cluster.put("/v1/acl/policy", {"Name": f"p{abs(hash(rules))}", "Rules": rules})
    return str((await cluster.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}))["SecretID"])


async def test_commands_dns_and_queries_with_acls(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def lictor(cluster: Datacenter, line: str, token: str = "", code: int = 0) -> str:
        address = cluster.config.node("client-1" if cluster is us else "server-1").http_endpoint
        argv = [*line.split(), "-http-addr", address, "-token", token or cluster.token]
        outcome, (out, err) = await asyncio.to_thread(main, argv), capsys.readouterr()
        assert outcome == code, err
        return err if code else out

    async with clusters(tmp_path, us={"clients": 1, "acl": True}, eu={"acl": True}) as made:
        us, eu = made["us"], made["eu"]
        await register(eu, "api", "192.0.2.1")
        await register(eu, "db", "192.0.2.2")
        operator, reader = await token_with(us, 'peering = "write"'), await token_with(us, 'peering = "read"')
        app = await token_with(us, 'service "web" { policy = "write" } query_prefix "" { policy = "read" }')
        namesake = await token_with(us, 'service "api" { policy = "read" } node_prefix "" { policy = "read" }')

        (tmp_path / "token").write_text(await lictor(eu, "peering generate-token -name us -meta team=a"))
        line = f"peering establish -name eu -peering-token @{tmp_path / 'token'}"
        assert "Permission denied" in await lictor(us, line, reader, code=1)
        await lictor(us, line, operator)
        await lictor(eu, "services export -name api -consumer-peers us,other,zz")
        removed = await lictor(eu, "services unexport -name api -consumer-peers zz")
        assert removed == "Service no longer exported to zz: api (still exported to other, us)\n"
        await lictor(eu, "services export -name * -consumer-peers other")
        assert "wildcard" in await lictor(eu, "services unexport -name api -consumer-peers other", code=1)
        await wait_for_state(us, "eu", "ACTIVE")
        await eventually(partial(us.get, "/v1/imported-services"), equals=[{"Service": "api", "SourcePeer": "eu"}])
        assert (await lictor(us, "peering list", reader)).split()[-5:] == ["eu", "ACTIVE", "1", "0", "-"]
        assert "Imported Services:     1" in await lictor(us, "peering read -name eu", reader)
        assert await lictor(eu, "peering exported-services -name us") == "api\n"
        assert (await lictor(us, "services imported-services")).split()[-2:] == ["api", "eu"]
        assert await lictor(us, "catalog services -peer eu", app) == "api\n"
        assert "eu    ACTIVE" in await lictor(us, "status")
        assert (
            'lictor_peering_link_up{peer="eu"} 1'
            in (await us.request("GET", "/v1/agent/metrics?format=prometheus")).text
        )
        exported = await lictor(eu, "export")
        assert "exported-services" in exported
        (tmp_path / "eu.hcl").write_text(exported)
        await eu.request("DELETE", "/v1/config/exported-services/default")
        await lictor(eu, f"apply {tmp_path / 'eu.hcl'}")

        # Local rules do not name a peer's services: reading them takes a token that can write some service.
        await eventually(partial(addresses, us, "api", "eu", token=app, node="client-1"), equals=["192.0.2.1"])
        assert await addresses(us, "api", "eu", token=namesake) == await addresses(us, "api", "eu", token="") == []
        targets = [{"Peer": "nobody"}, {"Peer": "eu"}]
        await us.request(
            "POST", "/v1/query", {"Name": "q", "Service": {"Service": "api", "Failover": {"Targets": targets}}}
        )
        found = await us.get("/v1/query/q/execute", token=app, node="client-1")
        assert (found["PeerName"], found["Failovers"], len(found["Nodes"])) == ("eu", 2, 1)
        assert (await us.get("/v1/query/q/execute", token=namesake))["Nodes"] == []
        node = us.config.node("client-1")
        dns = Agent(node.http_port, node.dns_port)
        assert await dns.dig("api.service.eu.peer.consul") == "NXDOMAIN"
        await us.put("/v1/agent/token/dns", {"Token": app}, node="client-1")
        for name in ("api.service.eu.peer.consul", "api-host.node.eu.peer.consul", "q.query.consul"):
            assert await dns.dig(name) == ["192.0.2.1"]
        assert "api-host.node.eu.peer.consul" in str(await dns.dig("api.service.eu.peer.consul", "SRV"))
        for name in ("db.service.eu.peer.consul", "api.service.nobody.peer.consul"):
            assert await dns.dig(name) == "NXDOMAIN"

        # A restore does not bring a deleted peering back.
        snapshot = (await eu.request("GET", "/v1/snapshot")).body
        await lictor(eu, "peering delete -name us")
        await eu.put("/v1/snapshot", snapshot)
        assert await eu.get("/v1/peerings") == []
        await eventually(partial(dns.dig, "api.service.eu.peer.consul"), equals="NXDOMAIN")

        async def follow_advice(cluster: Datacenter, name: str, command: str) -> str:
            await wait_for_state(cluster, name, "TERMINATED")
            status = await lictor(cluster, "status")
            assert f"the peer {name} has deleted the peering" in status
            (line,) = re.findall(rf"lictor (peering {command} [^;\n]*)", status)
            return await lictor(cluster, line.replace("FILE", str(tmp_path / "token")))

        (tmp_path / "token").write_text(await generate_token(eu, "us"))
        await follow_advice(us, "eu", "establish")
        await lictor(us, "peering delete -name eu")
        assert await establish(us, "eu", await follow_advice(eu, "us", "generate-token")) == (200, "{}")
        await lictor(eu, "peering delete -name us")
        await follow_advice(us, "eu", "delete")
        assert await us.get("/v1/peerings") == []


async def test_a_link_through_mesh_gateways_serves_all_servers(tmp_path: Path) -> None:
    """A gateway connects to one server, so the others read through that one."""
    # As in the tests of Consul's Go client, both clusters have the same trust domain.
    domain = 'trust_domain = "11111111-2222-3333-4444-555555555555.consul"'
    options = {"us": {"settings": domain}, "eu": {"settings": domain, "name": "dc2", "servers": 3}}
    async with clusters(tmp_path, **options) as made, AsyncExitStack() as stack:
        us, eu = made["us"], made["eu"]
        for cluster in (us, eu):
            await cluster.put("/v1/config", {"Kind": "mesh", "Peering": {"PeerThroughMeshGateways": True}})
        assert "no mesh gateway" in (await eu.request("POST", "/v1/peering/token", {"PeerName": "us"})).text
        ours, theirs = await asyncio.gather(Gateway(stack, us).start(), Gateway(stack, eu).start())
        await register(us, "web", "192.0.2.3")
        await export(us, eu=["web"])
        await peer(us, eu, "us", "eu")
        assert (await us.get("/v1/peering/eu"))["PeerServerAddresses"] == [f"127.0.0.1:{theirs.port}"]
        assert min(ours.relayed("outbound"), theirs.relayed("inbound")) >= 2
        for server in eu.servers:
            await eventually(partial(addresses, eu, "web", "us", node=server), equals=["192.0.2.3"])
        assert [row["Cause"] for row in (await us.get("/v1/mesh/status"))["Troubles"]] == ["peering-trust-domain"]

        # Without the setting, the peer learns the servers' addresses and needs no gateway.
        await eu.request("DELETE", "/v1/config/mesh/mesh")

        async def dialed() -> list[str]:
            return sorted((await us.get("/v1/peering/eu"))["PeerServerAddresses"])

        await eventually(dialed, equals=sorted(server.rpc_endpoint for server in eu.config.servers()))
        await asyncio.gather(ours.stop(), theirs.stop())
        await register(us, "web", "192.0.2.4")
        for server in eu.servers:
            await eventually(partial(addresses, eu, "web", "us", node=server), equals=["192.0.2.4"])


async def test_a_federated_datacenter_behind_nat_is_reachable(tmp_path: Path) -> None:
    async with clusters(tmp_path, dc1={"has_key": True}) as made:
        nat = made.add("dc2", join="dc1", dialable=False)
        (unused_port,) = free_ports(1)
        await nat.start()
        await made.wait_for_mesh()
        dc1 = made["dc1"]
        assert not (await dc1.leader()).federation.local.rows()["dc2"].dialable
        # The other datacenter has no working address for it, as behind NAT.
        with pytest.MonkeyPatch.context() as patch:
            moved = {nat.config.servers()[0].rpc_port: unused_port}
            patch.setattr(local_cluster, "host_port", lambda host, port: f"{host}:{moved.get(port, port)}")

            async def address() -> str:
                return str((await dc1.get("/v1/operator/federation"))["Links"][0]["Servers"][0]["Address"])

            await eventually(address, equals=f"127.0.0.1:{unused_port}")
            await nat.stop()
            await dc1.wait_for_links({"dc2": "down"})
            await nat.start()
            await made.wait_for_mesh()
            await dc1.put("/v1/kv/key?dc=dc2", b"in")
            await nat.put("/v1/kv/key?dc=dc1", b"out")
            assert [(await side.request("GET", "/v1/kv/key?raw")).text for side in (nat, dc1)] == ["in", "out"]
            assert (await dc1.request("GET", "/v1/snapshot?dc=dc2")).status == 200
            await dc1.put("/v1/kv/key?dc=dc2", b"after the snapshot")
