"""``acl.enable_key_list_policy``: listing keys requires the ``list`` permission, at the API and at the servers."""

from pathlib import Path
from typing import Any

import pytest

from node.api.http.requests.context import HttpOptions
from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.acl.stored_rows import StoredRows
from node.backend.acl.tokens import TokenResolver
from node.errors import Refused
from raftstate.state import commands as c
from tests.support.api.acl import ROOT, ask, guarded, token_with

RULES = 'key_prefix "" { policy = "read" } key_prefix "app/" { policy = "list" } key "app/b" { policy = "deny" }'


@pytest.mark.parametrize("enabled", [True, False])
async def test_the_api_requires_the_list_permission_only_if_enabled(tmp_path: Path, enabled: bool) -> None:
    async with guarded(tmp_path, http_options=HttpOptions(key_list_policy=enabled)) as node:
        for key in ("app/a", "app/b", "db/a"):
            await ask(node, "PUT", f"/v1/kv/{key}", ROOT, data=b"1")
        token = await token_with(node.backend, RULES)
        assert (await ask(node, "GET", "/v1/kv/db/a", token))[0] == 200
        assert (await ask(node, "GET", "/v1/kv/app/?keys", token))[:2] == (200, '["app/a"]')
        for query in ("db/?keys", "db/?recurse", "?keys"):
            status, text, _ = await ask(node, "GET", f"/v1/kv/{query}", token)
            assert (status, "'key:list'" in text) == ((403, True) if enabled else (200, False))
        status, _, _ = await ask(node, "PUT", "/v1/txn", token, json=[{"KV": {"Verb": "get-tree", "Key": "db/"}}])
        assert status == (409 if enabled else 200)


async def test_servers_require_it_from_agents_that_do_not_have_the_setting(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:

        async def run_query(name: str, params: dict[str, Any]) -> Any:
            return (await node.backend.query(name, params)).value

        token = await token_with(node.backend, RULES)
        server = RpcAuthorizer(TokenResolver(node.backend), StoredRows(run_query), key_list_policy=True)
        await server.read("n2", token, "kv.keys", {"prefix": "app/"})
        with pytest.raises(Refused, match="'key:list'"):
            await server.read("n2", token, "kv.list", {"prefix": "db/"})
        with pytest.raises(Refused, match="'key:list'"):
            await server.write("n2", token, c.Txn((c.TxnKV("get-tree", "db/"),)))
