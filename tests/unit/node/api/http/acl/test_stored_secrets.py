"""Only a token that may take a snapshot reads the secrets among the internal keys, at the API and at the servers."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from node.backend.acl.agent_calls import RpcAuthorizer
from node.backend.acl.secret_keys import SECRET_KEYS, secret_permissions
from node.backend.acl.tokens import Principal, principal_of
from node.errors import Refused
from raftstate.acl import DENY
from raftstate.model.rows.acl import Grants
from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.state.commands import KVSet
from tests.support.api.acl import ask, guarded, token_with

KEYS = 'key_prefix "" { policy = "read" } key "hidden" { policy = "deny" }'


def reader(acl_policy: str) -> Principal:
    return principal_of(Grants("id", rules=(KEYS, f'acl = "{acl_policy}"')), DENY)


async def read(principal: Principal, name: str, params: dict) -> None:
    await RpcAuthorizer(AsyncMock(), AsyncMock()).read("n1", "token", name, params, principal)


@pytest.mark.parametrize("prefix", ["", "_lictor/", f"{INTERNAL_PREFIX}level"])
def test_other_keys_and_wider_lists_need_no_more(prefix: str) -> None:
    assert secret_permissions(prefix) == ()


@pytest.mark.parametrize("key", SECRET_KEYS)
async def test_the_api_requires_acl_write(tmp_path: Path, key: str) -> None:
    async with guarded(tmp_path) as node:
        (await node.backend.apply(KVSet(key, b"secret"))).unwrap()
        for policy, expected in (("read", 403), ("write", 200)):
            token = await token_with(node.backend, f'{KEYS} acl = "{policy}"')
            status, _, _ = await ask(node, "GET", f"/v1/kv/{key}", token)
            assert status == expected


@pytest.mark.parametrize("key", SECRET_KEYS)
async def test_servers_require_acl_write_in_every_query(key: str) -> None:
    queries = {"kv.get": {"key": key}, "kv.several": {"keys": ["plain", key]}, "kv.list": {"prefix": key[:-1]}}
    for name, params in queries.items():
        await read(reader("write"), name, params)
        with pytest.raises(Refused, match="acl:write"):
            await read(reader("read"), name, params)


async def test_servers_check_each_of_several_keys() -> None:
    await read(reader("read"), "kv.several", {"keys": ["plain"]})
    with pytest.raises(Refused, match="'key:read' on \"hidden\""):
        await read(reader("write"), "kv.several", {"keys": ["plain", "hidden"]})
