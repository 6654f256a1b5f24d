"""A transaction's ``get-tree`` omits the keys that its token may not read, wherever it is sent."""

from pathlib import Path

import pytest

from node.backend.acl.tokens import using_token
from raftstate.state import commands as c
from tests.support.nodes.federation import federation

RULES = 'key_prefix "app/" { policy = "write" } key_prefix "app/secret/" { policy = "deny" }'
GET_TREE = {"KV": {"Verb": "get-tree", "Key": "app/"}}


@pytest.mark.slow
async def test_get_tree_omits_denied_keys(tmp_path: Path) -> None:
    async with federation(tmp_path, servers=3, clients=1, acl=True) as fed:
        dc1 = fed["dc1"]
        await dc1.put("/v1/acl/policy", {"Name": "app", "Rules": RULES})
        token = (await dc1.put("/v1/acl/token", {"Policies": [{"Name": "app"}]}))["SecretID"]
        for key in ("app/a", "app/secret/a"):
            await dc1.put(f"/v1/kv/{key}", b"x")
        for datacenter in fed.datacenters.values():
            for node in datacenter.nodes:
                outcome = await datacenter.put("/v1/txn?dc=dc1", [GET_TREE], node=node, token=token)
                assert [result["KV"]["Key"] for result in outcome["Results"]] == ["app/a"], (datacenter.name, node)
        assert len((await dc1.put("/v1/txn", [GET_TREE], node="client-1"))["Results"]) == 2

        with using_token(token):  # the servers do not rely on the agent's own filter
            applied = await dc1.backend("client-1").apply(c.Txn((c.TxnKV("get-tree", "app/"),)))
        assert [result["KV"]["Key"] for result in applied.unwrap()["Results"]] == ["app/a"]

        failing = [GET_TREE, {"KV": {"Verb": "get", "Key": "app/missing"}}]
        response = await dc1.request("PUT", "/v1/txn", failing, node="client-1", token=token)
        assert (response.status, response.json()["Results"]) == (409, None)

        response = await dc1.request("DELETE", "/v1/kv/app/?recurse", token=token)
        assert (response.status, "a more specific rule" in response.text) == (403, True)
