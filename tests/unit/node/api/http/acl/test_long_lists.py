"""Lists that are long enough to have pages: those of a narrow token, and that of all tokens."""

import asyncio
import json
from pathlib import Path

import pytest

from node.api.http.endpoints.acl.shapes import token_row
from node.api.http.reads import lists
from node.api.http.responses.respond import FILTERED_HEADER
from raftstate.model.rows.acl import Token
from raftstate.state.commands import KVSet
from tests.support.api.acl import ask, guarded, token_with
from tests.unit.node.api.http.acl.support_acl_api import get, put


@pytest.mark.slow
async def test_a_narrow_token_gets_the_index_of_the_whole_list_and_wakes_with_it(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        for number in range(300):
            (await node.backend.apply(KVSet(f"app/{number:03}", b"old"))).unwrap()
        token = await token_with(
            node.backend, 'key_prefix "app/15" { policy = "read" } key "app/155" { policy = "deny" }'
        )
        expected = [f"app/{number}" for number in range(150, 160) if number != 155]
        index = "0"
        for key in ("app/000", "app/15x", "app/155"):
            waiting = asyncio.create_task(ask(node, "GET", f"/v1/kv/app/?recurse&index={index}&wait=5s", token))
            if index == "0":
                await waiting
            else:
                (await node.backend.apply(KVSet(key, b"new"))).unwrap()
            _, text, headers = await waiting
            assert int(headers["X-Consul-Index"]) > int(index)
            index = headers["X-Consul-Index"]
            assert index == str(max(row["ModifyIndex"] for row in await get(node, "/v1/kv/app/?recurse")))
            assert headers[FILTERED_HEADER] == "true"
            assert [row["Key"] for row in json.loads(text)] == expected
            expected = sorted({*expected, "app/15x"})


@pytest.mark.slow
@pytest.mark.parametrize("buffered_bytes_max", [10_000, lists.BUFFERED_BYTES_MAX])
async def test_listed_tokens_equal_single_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, buffered_bytes_max: int
) -> None:
    monkeypatch.setattr(lists, "BUFFERED_BYTES_MAX", buffered_bytes_max)
    async with guarded(tmp_path) as node:
        tokens = []
        for number in range(150):
            identities = [{"ServiceName": "web"}] if number % 7 == 0 else []
            tokens.append(
                await put(node, "/v1/acl/token", {"Description": str(number), "ServiceIdentities": identities})
            )
        reader = await token_with(node.backend, 'acl = "read"')
        for description in ("first", "second"):
            tokens[0] = await put(node, f"/v1/acl/token/{tokens[0]['AccessorID']}", {"Description": description})
            listed = await get(node, "/v1/acl/tokens")
            assert [token for token in tokens if token not in listed] == []
            of_web = await get(node, "/v1/acl/tokens?servicename=web")
            assert of_web == sorted(tokens[7::7], key=lambda token: token["AccessorID"])
            assert {token["SecretID"] for token in await get(node, "/v1/acl/tokens", reader)} == {
                "<hidden>",
                "anonymous",
            }


def test_a_response_has_every_field_that_it_shares_with_the_token() -> None:
    texts = {"description": "d", "create_time": "c", "expiration_time": "e", "auth_method": "m"}
    fields = texts | {"accessor_id": "id", "create_index": 1, "modify_index": 2, "local": True}
    response = token_row(Token(secret_hash="", **fields), {}, {})
    assert {name: getattr(response, name) for name in fields} == fields
    links = {"policies", "roles", "service_identities", "node_identities", "templated_policies"}
    assert set(response.__struct_fields__) & set(Token.__struct_fields__) == fields.keys() | links
