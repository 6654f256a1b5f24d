"""What tokens may do across datacenters that share their ACLs, also while a link is down."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
import pytest_asyncio

from tests.support.consul.discovery_across_datacenters import Agent
from tests.support.nodes.federation import Federation, federation
from tests.support.promises import eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")
NODES = ("server-1", "client-1")
RULES = 'key "k" { policy = "read" } service "web" { policy = "read" } node_prefix "" { policy = "read" }'
KEY = "/v1/kv/k?dc=dc2&stale"


async def until(request: Callable[..., Awaitable[Any]], expected: Any, *args: Any) -> None:
    await eventually(lambda: request(*args), equals=expected)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Federation]:
    settings = dict.fromkeys(("dc1", "dc2"), 'primary_datacenter = "dc1"')
    async with federation(tmp_path_factory.mktemp("outage"), clients=1, acl=True, settings=settings) as made:
        await made["dc2"].put("/v1/kv/k", b"x")
        instance = {"Node": "n", "Address": "192.0.2.1", "Service": {"Service": "web"}}
        await made["dc2"].put("/v1/catalog/register", instance)
        yield made


async def create_token(fed: Federation, name: str, **policy: Any) -> Any:
    """Return a global token with a policy of its own, once both datacenters have it."""
    await fed["dc1"].put("/v1/acl/policy", {"Name": name, "Rules": RULES, **policy})
    token = await fed["dc1"].put("/v1/acl/token", {"Policies": [{"Name": name}]})
    for node in NODES:
        await until(status, 200, fed, node, token)
    return token


async def status(fed: Federation, node: str, token: Any) -> int:
    return (await fed["dc1"].request("GET", KEY, node=node, token=token["SecretID"])).status


@pytest.mark.slow
async def test_a_token_that_changes_during_an_outage_loses_its_cached_results(fed: Federation) -> None:
    dc1 = fed["dc1"]
    kept, deleted, emptied = [await create_token(fed, name) for name in ("kept", "deleted", "emptied")]
    agents = [Agent(0, dc1.config.node(node).dns_port) for node in NODES]
    for node, agent in zip(NODES, agents, strict=True):
        await dc1.put("/v1/agent/token/dns", {"Token": deleted["SecretID"]}, node=node)
        await until(agent.dig, ["192.0.2.1"], "web.service.dc2.consul")
    await fed.partition("dc2")
    try:
        assert [await status(fed, node, token) for node in NODES for token in (deleted, emptied)] == [200] * 4
        await dc1.request("DELETE", f"/v1/acl/token/{deleted['AccessorID']}")
        await dc1.put(f"/v1/acl/policy/{emptied['Policies'][0]['ID']}", {"Name": "emptied", "Rules": ""})
        for node, agent in zip(NODES, agents, strict=True):
            await until(status, 500, fed, node, deleted)
            await until(status, 500, fed, node, emptied)
            await until(agent.dig, "SERVFAIL", "web.service.dc2.consul")
            assert await status(fed, node, kept) == 200
        # A token that this agent has never checked gets the same cause as one that it has.
        known, unknown = [await dc1.request("GET", KEY, token=text) for text in (emptied["SecretID"], "unknown")]
        assert "No path to datacenter 'dc2'" in unknown.text
        assert unknown.text == known.text
    finally:
        await fed.heal()
    await until(status, 403, fed, "client-1", deleted)


async def test_a_blocking_query_survives_a_change_of_its_token(fed: Federation) -> None:
    dc1, token = fed["dc1"], await create_token(fed, "edited")
    options = {"node": "client-1", "token": token["SecretID"]}
    index = (await dc1.request("GET", KEY, **options)).headers["X-Consul-Index"]
    blocked = asyncio.create_task(dc1.get(f"{KEY}&index={index}", **options))
    rules = f'{RULES} key "other" {{ policy = "read" }}'
    await dc1.put(f"/v1/acl/policy/{token['Policies'][0]['ID']}", {"Name": "edited", "Rules": rules})

    async def other() -> int:
        return (await dc1.request("GET", "/v1/kv/other?dc=dc2", **options)).status

    await until(other, 404)
    await fed["dc2"].put("/v1/kv/k", b"y")
    assert (await blocked)[0]["Value"] == "eQ=="


async def test_a_query_fails_over_for_a_token_that_is_scoped_to_the_target(fed: Federation) -> None:
    dc1, token = fed["dc1"], await create_token(fed, "scoped", Datacenters=["dc2"])
    query = {"Name": "web", "Service": {"Service": "web", "Failover": {"Datacenters": ["dc2"]}}}
    assert (await dc1.request("POST", "/v1/query", query)).status == 200
    for node in NODES:
        found = await dc1.get("/v1/query/web/execute", node=node, token=token["SecretID"])
        assert (found["Datacenter"], len(found["Nodes"])) == ("dc2", 1)
        assert (await dc1.request("GET", "/v1/query/web/execute", node=node, token="")).status == 404


async def test_conflicting_datacenters_are_a_bad_request(fed: Federation) -> None:
    for in_query, in_body in (("dc1", "dc2"), ("dc2", "dc1")):
        body = {"Datacenter": in_body, "Node": "z", "Address": "192.0.2.2"}
        response = await fed[in_query].request("PUT", f"/v1/catalog/register?dc={in_query}", body)
        assert (response.status, f"its body names '{in_body}'" in response.text) == (400, True)
