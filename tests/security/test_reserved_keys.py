"""Events, coordinates and some secrets are stored as keys, but a permission for keys does not reveal them."""

from pathlib import Path

import pytest

from node.backend.acl.tokens import using_token
from node.errors import Refused
from raftstate.model.rows.cluster_keys import NODE_CA_KEY
from raftstate.model.rows.kv import AUDIT_LOG_KEY
from raftstate.state.commands import KVSet, Txn, TxnKV
from raftstate.state.kv_queries import SMALL_VALUE_BYTES_MAX
from tests.support.nodes.federation import federation

KEYS = 'key_prefix "" { policy = "read" }'
EVERYTHING = KEYS + ' event_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'


@pytest.mark.slow
async def test_stored_events_and_coordinates_need_their_own_permissions(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1, clients=1, acl=True) as fed:
        dc1 = fed["dc1"]
        event = f"_lictor/events/{(await dc1.put('/v1/event/fire/deploy', b'secret'))['ID']}"
        await dc1.put("/v1/kv/_", b"x")
        ordinary = ["?recurse", "_?recurse", "_", "_lictor/internal/level"]
        reserved = [event, "_lictor/?recurse", "_lictor/e?recurse", "_lictor/coordinates/?keys"]
        for name, rules, expected in (("everything", EVERYTHING, []), ("keys", KEYS, reserved)):
            await dc1.put("/v1/acl/policy", {"Name": name, "Rules": rules})
            token = (await dc1.put("/v1/acl/token", {"Policies": [{"Name": name}]}))["SecretID"]
            for node in dc1.nodes:
                responses = {
                    path: await dc1.request("GET", f"/v1/kv/{path}", node=node, token=token)
                    for path in ordinary + reserved
                }
                assert [path for path, response in responses.items() if response.status == 403] == expected

        for verb in ("get", "get-tree"):
            response = await dc1.request("PUT", "/v1/txn", [{"KV": {"Verb": verb, "Key": event}}], token=token)
            assert response.status == 403
        for value in (b"x", bytes(SMALL_VALUE_BYTES_MAX + 1)):  # a large tree does not go through the log
            await dc1.put("/v1/kv/_", value)
            for node in dc1.nodes:
                outcome = await dc1.put("/v1/txn", [{"KV": {"Verb": "get-tree", "Key": ""}}], node=node, token=token)
                assert [result["KV"]["Key"] for result in outcome["Results"]] == ["_"]


@pytest.mark.slow
async def test_stored_secrets_need_the_permission_for_a_snapshot(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1, clients=1, acl=True) as fed:
        dc1 = fed["dc1"]
        ordinary = ["_lictor/internal/level", "_lictor/internal/l?recurse", "_lictor/?recurse"]
        secret = [f"{AUDIT_LOG_KEY}?raw", NODE_CA_KEY, "_lictor/internal/?recurse", "_lictor/internal/a?recurse"]
        for access, expected in (("write", []), ("read", secret)):
            await dc1.put("/v1/acl/policy", {"Name": access, "Rules": f'{EVERYTHING} acl = "{access}"'})
            token = (await dc1.put("/v1/acl/token", {"Policies": [{"Name": access}]}))["SecretID"]
            for node in dc1.nodes:
                responses = {
                    path: await dc1.request("GET", f"/v1/kv/{path}", node=node, token=token)
                    for path in ordinary + secret
                }
                assert [path for path, response in responses.items() if response.status == 403] == expected


@pytest.mark.slow
async def test_servers_keep_stored_secrets_from_an_agent_that_skips_its_own_check(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1, clients=1, acl=True) as fed:
        dc1 = fed["dc1"]
        (await dc1.backend().apply(KVSet(AUDIT_LOG_KEY, b"k" * 32))).unwrap()
        await dc1.put("/v1/acl/policy", {"Name": "reader", "Rules": f'{EVERYTHING} acl = "read"'})
        token = (await dc1.put("/v1/acl/token", {"Policies": [{"Name": "reader"}]}))["SecretID"]
        (client,) = (dc1.backend(node) for node in dc1.nodes if node not in dc1.servers)
        queries = {
            "kv.get": {"key": AUDIT_LOG_KEY},
            "kv.several": {"keys": ["plain", AUDIT_LOG_KEY]},
            "kv.list": {"prefix": "_lictor/internal/"},
        }

        async def listed() -> set[str]:
            outcome = (await client.apply(Txn((TxnKV("get-tree", ""),)))).unwrap()
            return {result["KV"]["Key"] for result in outcome["Results"]}

        with using_token(token):
            for name, params in queries.items():
                with pytest.raises(Refused, match="acl:write"):
                    await client.query(name, params)
            with pytest.raises(Refused, match="acl:write"):
                await client.apply(Txn((TxnKV("get", AUDIT_LOG_KEY),)))
            keys = await listed()
            assert "_lictor/internal/level" in keys
            assert AUDIT_LOG_KEY not in keys
        with using_token(dc1.token):
            for name, params in queries.items():
                assert (await client.query(name, params)).raw
