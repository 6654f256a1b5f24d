"""The datacenter that holds the keys decides whether listing them requires the ``list`` permission."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.nodes.federation import Datacenter, Federation, federation

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.parametrize("node", ["server-1", "client-1"])]
RULES = """
key_prefix "" { policy = "read" }
key_prefix "listed/" { policy = "list" }
node_prefix "" { policy = "read" }
event_prefix "" { policy = "write" }
"""
LISTINGS = ("keys", "recurse", "keys&stale", "recurse&consistent", "keys&separator=/", "recurse&index=1&wait=1s")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Federation]:
    """Only dc1 has the key list policy."""
    settings = {"dc1": "acl_key_list_policy = true"}
    async with federation(tmp_path_factory.mktemp("federation"), clients=1, acl=True, settings=settings) as made:
        for datacenter in made.datacenters.values():
            await datacenter.put("/v1/acl/policy", {"Name": "reader", "Rules": RULES})
            for key in ("app/a", "listed/a"):
                await datacenter.put(f"/v1/kv/{key}", b"x")
        yield made


async def create_token(datacenter: Datacenter) -> str:
    return str((await datacenter.put("/v1/acl/token", {"Policies": [{"Name": "reader"}]}))["SecretID"])


async def test_the_target_enforces_its_policy(fed: Federation, node: str) -> None:
    dc2, options = fed["dc2"], {"node": node, "token": await create_token(fed["dc1"])}
    for listing in LISTINGS:
        response = await dc2.request("GET", f"/v1/kv/app/?dc=dc1&{listing}", **options)
        assert (response.status, "Permission denied" in response.text) == (403, True), listing
        assert len(await dc2.get(f"/v1/kv/listed/?dc=dc1&{listing}", **options)) == 1
    response = await dc2.request("PUT", "/v1/txn?dc=dc1", [{"KV": {"Verb": "get-tree", "Key": "app/"}}], **options)
    assert "Permission denied" in response.text


async def test_other_reads_need_no_list_permission(fed: Federation, node: str) -> None:
    """Events and coordinates are stored as keys."""
    dc2, options = fed["dc2"], {"node": node, "token": await create_token(fed["dc1"])}
    await dc2.get("/v1/kv/app/a?dc=dc1", **options)
    await dc2.get("/v1/coordinate/nodes?dc=dc1", **options)
    await dc2.get("/v1/coordinate/nodes?dc=dc1&index=1&wait=10ms", **options)
    await dc2.put("/v1/event/fire/deploy?dc=dc1", b"", **options)


async def test_the_callers_policy_does_not_apply_to_the_target(fed: Federation, node: str) -> None:
    dc1, options = fed["dc1"], {"node": node, "token": await create_token(fed["dc2"])}
    assert await dc1.get("/v1/kv/app/?dc=dc2&keys", **options) == ["app/a"]
    outcome = await dc1.put("/v1/txn?dc=dc2", [{"KV": {"Verb": "get-tree", "Key": "app/"}}], **options)
    assert len(outcome["Results"]) == 1
