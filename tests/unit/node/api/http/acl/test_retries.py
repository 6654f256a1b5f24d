"""An ACL write that is repeated with its request ID returns the first result, although it would differ now."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.api.acl import ROOT, ask, guarded
from tests.support.api.http_api import Node
from tests.support.trust.token_review import api_server
from tests.unit.node.api.http.acl.support_acl_api import get, put

ACCESSOR, SECRET = "11111111-2222-3333-4444-555555555555", "aaaaaaaa-2222-3333-4444-555555555555"


async def send(node: Node, path: str, body: Any) -> tuple[int, str]:
    headers = {"X-Consul-Token": ROOT, "X-Lictor-Request-Id": "request-1"}
    async with node.http.put(f"{node.url}/v1/acl/{path}", json=body, headers=headers) as response:
        return response.status, await response.text()


async def check_retry(node: Node, path: str, body: dict[str, Any]) -> None:
    first = await send(node, path, body)
    assert first[0] == 200, first
    assert await send(node, path, body) == first
    assert (await send(node, path, body | {"Description": "another write"}))[0] == 409


@pytest.mark.parametrize(
    "body", [{}, {"ExpirationTTL": "1h"}, {"AccessorID": ACCESSOR, "SecretID": SECRET, "ExpirationTTL": "1h"}]
)
async def test_a_token_is_created_once(tmp_path: Path, body: dict[str, Any]) -> None:
    async with guarded(tmp_path) as node:
        await check_retry(node, "token", body | {"Description": "deploy"})
        assert [row["Description"] for row in await get(node, "/v1/acl/tokens")].count("deploy") == 1
        assert (await send(node, "token", body | {"Description": "deploy", "SecretID": ACCESSOR}))[0] == 409
        assert (await send(node, "token", body | {"Description": "deploy", "ExpirationTTL": "1h1s"}))[0] == 409


@pytest.mark.parametrize("suffix", ["", "/clone"])
async def test_a_token_is_updated_or_cloned_once(tmp_path: Path, suffix: str) -> None:
    async with guarded(tmp_path) as node:
        token = await put(node, "/v1/acl/token", {})
        await check_retry(node, f"token/{token['AccessorID']}{suffix}", {"Description": "changed"})


@pytest.mark.parametrize("kind", ["policy", "role"])
async def test_a_policy_or_role_is_updated_once(tmp_path: Path, kind: str) -> None:
    async with guarded(tmp_path) as node:
        row = await put(node, f"/v1/acl/{kind}", {"Name": "web"})
        await check_retry(node, f"{kind}/{row['ID']}", {"Name": "web", "Description": "changed"})


async def test_a_retry_does_not_recreate_a_deleted_policy(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await send(node, "policy", {"Name": "web"})
        await ask(node, "DELETE", f"/v1/acl/policy/{(await get(node, '/v1/acl/policy/name/web'))['ID']}", ROOT)
        status, text = await send(node, "policy", {"Name": "web"})
        assert (status, "has been deleted since" in text) == (409, True)


async def test_a_retry_does_not_recreate_a_deleted_token(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await send(node, "token", {"AccessorID": ACCESSOR})
        await ask(node, "DELETE", f"/v1/acl/token/{ACCESSOR}", ROOT)
        status, text = await send(node, "token", {"AccessorID": ACCESSOR})
        assert (status, "has been deleted since" in text) == (409, True)


async def test_a_write_with_another_secret_is_no_retry(tmp_path: Path) -> None:
    async with api_server(tmp_path) as config, guarded(tmp_path) as node:
        method = {"Name": "k8s", "Type": "kubernetes", "Config": config}
        await check_retry(node, "auth-method", method)
        rotated = method | {"Config": config | {"ServiceAccountJWT": "new.reviewer.token"}}
        assert (await send(node, "auth-method", rotated))[0] == 409
