"""The datacenter that serves a remote read applies a change of its token to the very next read."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from node.backend.acl.tokens import using_token
from node.errors import Refused
from tests.support.nodes.federation import Federation, federation

pytestmark = pytest.mark.asyncio(loop_scope="module")
READ_ALL = 'node_prefix "" { policy = "read" }'


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Federation]:
    async with federation(tmp_path_factory.mktemp("federation"), acl=True) as made:
        await made["dc2"].put("/v1/catalog/register", {"Node": "host", "Address": "192.0.2.1"})
        yield made


async def can_read(fed: Federation, token: dict[str, Any]) -> bool:
    """Read without dc1's HTTP API, which would check the token too."""
    with using_token(token["SecretID"]):
        try:
            return bool((await fed["dc1"].backend("server-1").at("dc2").query("catalog.nodes")).raw)
        except Refused:
            return False


async def used_token(fed: Federation, name: str, **fields: Any) -> dict[str, Any]:
    await fed["dc2"].put("/v1/acl/policy", {"Name": name, "Rules": READ_ALL})
    token = await fed["dc2"].put("/v1/acl/token", {"Policies": [{"Name": name}], **fields})
    assert await can_read(fed, token)
    return dict(token)


async def test_a_deleted_token(fed: Federation) -> None:
    token = await used_token(fed, "deleted")
    await fed["dc2"].request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    assert not await can_read(fed, token)


async def test_a_changed_policy(fed: Federation) -> None:
    token = await used_token(fed, "changed")
    await fed["dc2"].put(f"/v1/acl/policy/{token['Policies'][0]['ID']}", {"Name": "changed", "Rules": ""})
    assert not await can_read(fed, token)


async def test_an_expired_token(fed: Federation, monkeypatch: pytest.MonkeyPatch) -> None:
    token = await used_token(fed, "expired", ExpirationTTL="1h")
    monkeypatch.setattr(
        "node.backend.acl.tokens.TokenResolver._has_expired", lambda _, principal: bool(principal.expires_at)
    )
    assert not await can_read(fed, token)


async def test_a_token_that_a_restore_removes(fed: Federation) -> None:
    snapshot = await fed["dc2"].request("GET", "/v1/snapshot")
    token = await used_token(fed, "restored")
    await fed["dc2"].put("/v1/snapshot", snapshot.body)
    assert not await can_read(fed, token)
