"""DNS, WAN addresses, prepared queries and auto-join across federated datacenters."""

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from node.backend.rpc.join import join
from node.errors import NodeError
from node.security.tls.join_tokens import create_token
from node.server.hosts.node_certificates import join_settings
from tests.support.consul.discovery_across_datacenters import (
    Agent,
    assert_dns_and_failover,
    assert_translated_http,
    populate,
)
from tests.support.nodes.federation import Datacenter, federation
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow

TRANSLATE = "translate_wan_addrs = true"


def agent_of(datacenter: Datacenter, node: str = "server-1") -> Agent:
    config = datacenter.config.node(node)
    return Agent(config.http_port, config.dns_port)


async def wait_for_answer(agent: Agent, name: str, expected: list[str] | str) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while await agent.dig(name) != expected:  # noqa: ASYNC110 - DNS can only be polled
            await asyncio.sleep(0.02)


async def register(datacenter: Datacenter, address: str, service: str = "web") -> None:
    await datacenter.put("/v1/catalog/register", {"Node": "n", "Address": address, "Service": {"Service": service}})


async def create_query(datacenter: Datacenter, name: str, failover: Any, **fields: Any) -> None:
    body = {"Name": name, "Service": {"Service": "web", "Failover": failover}, **fields}
    response = await datacenter.request("POST", "/v1/query", body)
    assert response.status == 200, response.text


async def test_the_results_are_those_of_consul(tmp_path: Path) -> None:
    async with federation(tmp_path, clients=1, settings={"dc1": TRANSLATE, "dc2": TRANSLATE}) as fed:
        dc2 = agent_of(fed["dc2"])
        await populate(agent_of(fed["dc1"]), dc2)
        for node in ("server-1", "client-1"):
            dc1 = agent_of(fed["dc1"], node)
            await assert_dns_and_failover(dc1)
            await assert_translated_http(dc1, dc2)
        for name in ("v1.web.service.dc2.dc.consul", "v1.web.service.default.ns.dc2.dc.lictor"):
            assert await dc1.dig(name) == ["192.0.2.1"]
        assert await dc1.dig("_web._v1.dc2.consul", "SRV") == await dc1.dig("v1.web.service.dc2.consul", "SRV")
        assert await dc1.dig("none.query.dc2.consul") == "NXDOMAIN"
        for name in ("dc2.consul", "service.dc2.consul"):
            assert [await dc1.dig(name, kind) for kind in ("SOA", "NS", "A")] == [[], [], "NXDOMAIN"]
        response = await fed["dc1"].request("GET", "/v1/catalog/nodes?dc=dc2")
        assert response.headers["X-Consul-Translate-Addresses"] == "true"


async def test_generated_tags_do_not_outlive_a_change_of_address(tmp_path: Path) -> None:
    async with federation(tmp_path, settings={"dc1": TRANSLATE}) as fed:
        dc1, dc2 = agent_of(fed["dc1"]), agent_of(fed["dc2"])
        for number, (address, answer) in enumerate(
            (("10.9.0.8", ["10.9.0.8"]), ("", ["127.0.0.1"]), ("new.example", ["new.example."]), ("fd00::7", []))
        ):
            name = f"web-{number}"
            await fed["dc2"].put("/v1/agent/service/register", {"Name": name, "Address": "10.9.0.7", "Port": 1})
            tags = (await fed["dc2"].get(f"/v1/agent/service/{name}"))["TaggedAddresses"]
            for _ in range(2):
                service = {"Name": name, "Address": address, "Port": 2, "TaggedAddresses": tags}
                await fed["dc2"].put("/v1/agent/service/register", service)
            await wait_for_answer(dc2, f"{name}.service.consul", answer)
            await wait_for_answer(dc1, f"{name}.service.dc2.consul", answer)
            (row,) = await fed["dc1"].get(f"/v1/health/service/{name}?dc=dc2")
            assert (row["Service"]["Address"], row["Service"]["Port"]) == (address, 2)


async def test_during_a_partition_current_instances_are_preferred_to_stale_ones(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=3) as fed:
        dc1 = agent_of(fed["dc1"])
        await register(fed["dc2"], "10.2.0.1")
        await register(fed["dc2"], "10.2.0.1", "unused")
        await register(fed["dc3"], "10.3.0.1")
        targets = [{"Peer": "", "Datacenter": "dc2"}, {"Peer": "", "Datacenter": "dc3"}]
        await create_query(fed["dc1"], "both", {"Targets": targets})
        await create_query(fed["dc1"], "one", {"Datacenters": ["dc2"]})
        await create_query(fed["dc1"], "near", {"NearestN": 1})
        assert (await fed["dc1"].get("/v1/query/both/explain"))["Query"]["Service"]["Failover"]["Targets"] == targets
        assert await dc1.dig("web.service.dc2.consul") == await dc1.dig("both.query.consul") == ["10.2.0.1"]
        await register(fed["dc2"], "10.2.0.2")
        for name in ("web.service.dc2.consul", "both.query.consul"):
            await wait_for_answer(dc1, name, ["10.2.0.2"])  # the cached response is replaced

        await fed.partition("dc2")
        assert await dc1.dig("web.service.dc2.consul") == ["10.2.0.2"]
        assert await dc1.dig("unused.service.dc2.consul") == "SERVFAIL"
        await wait_for_answer(dc1, "both.query.consul", ["10.3.0.1"])
        assert await dc1.dig("near.query.consul") == ["10.3.0.1"]
        assert await dc1.dig("one.query.consul") == ["10.2.0.2"]
        stale = await fed["dc1"].request("GET", "/v1/query/one/execute")
        assert (stale.json()["Datacenter"], stale.headers["X-Consul-KnownLeader"]) == ("dc2", "false")
        assert (await fed["dc1"].get("/v1/query/one/execute?consistent"))["Nodes"] == []

        await register(fed["dc2"], "10.2.0.3")
        await fed.heal()
        await wait_for_answer(dc1, "web.service.dc2.consul", ["10.2.0.3"])
        await wait_for_answer(dc1, "both.query.consul", ["10.2.0.3"])


async def test_the_other_datacenter_checks_the_dns_token_and_the_querys_own(tmp_path: Path) -> None:
    secret = "11111111-2222-3333-4444-555555555555"
    async with federation(tmp_path, clients=1, acl=True) as fed:
        dc1, dc2, client = fed["dc1"], fed["dc2"], agent_of(fed["dc1"], "client-1")
        for datacenter in (dc1, dc2):
            rules = 'service "web" { policy = "read" }\nnode_prefix "" { policy = "read" }'
            await datacenter.put("/v1/acl/policy", {"Name": "web", "Rules": rules})
            await datacenter.put("/v1/acl/token", {"SecretID": secret, "Policies": [{"Name": "web"}]})
        await register(dc2, "10.2.0.1")
        await register(dc2, "10.2.0.1", "hidden")
        await create_query(dc1, "callers", {"NearestN": 1})
        await create_query(dc1, "own", {"NearestN": 1}, Token=secret)
        await create_query(dc2, "theirs", {}, Token=secret)

        for name in ("web.service.dc2.consul", "n.node.dc2.consul", "callers.query.consul"):
            assert await client.dig(name) == "NXDOMAIN"
        assert await client.call("GET", "/v1/query/callers/execute") == 404
        assert await client.dig("own.query.consul") == await client.dig("theirs.query.dc2.consul") == ["10.2.0.1"]
        for path, token in (("own/execute", ""), ("theirs/execute?dc=dc2", ""), ("callers/execute", secret)):
            response = await dc1.request("GET", f"/v1/query/{path}", node="client-1", token=token)
            assert [row["Node"]["Address"] for row in response.json()["Nodes"]] == ["10.2.0.1"]
            assert secret not in response.text

        await dc1.put("/v1/agent/token/dns", {"Token": secret}, node="client-1")
        assert await client.dig("web.service.dc2.consul") == await client.dig("callers.query.consul") == ["10.2.0.1"]
        assert await client.dig("hidden.service.dc2.consul") == "NXDOMAIN"


async def test_a_command_finds_the_other_datacenter(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        dc2 = fed.add("dc2")
        entry = f"exec=echo {fed['dc1'].config.servers()[0].rpc_endpoint}"
        dc2.config = replace(dc2.config, federation=replace(dc2.config.federation, retry_join=(entry,)))
        await dc2.start()
        await fed.wait_for_mesh()


async def test_a_cluster_cannot_give_a_joining_host_a_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def with_command(*args: Any, **options: Any) -> str:
        return join_settings(*args, **options) + '\n[federation]\nretry_join = ["exec=true"]\n'

    monkeypatch.setattr("node.server.hosts.node_certificates.join_settings", with_command)
    async with federation(tmp_path, datacenters=1) as fed:
        key = (await fed["dc1"].leader()).federation.local.token_key()
        address = "127.0.0.1", fed["dc1"].config.node("server-1").rpc_port
        with pytest.raises(NodeError, match="only this host's own configuration"):
            await join(address, create_token(key, "server", int(time.time()) + 600), "new")
