"""Keys and locks for the web UI to show."""

from typing import Any
from urllib.parse import quote

from tests.support.api.http_api import Node


async def put(node: Node, key: str, value: bytes = b"x", query: str = "") -> Any:
    """Write a key."""
    async with node.http.put(f"{node.url}/v1/kv/{quote(key, safe='')}{query}", data=value) as answer:
        assert answer.status == 200, await answer.text()
        return await answer.json()


async def lock_holder(node: Node, name: str) -> str:
    """Create a session; return its id."""
    await node.put("/v1/catalog/register", {"Node": "n1", "Address": "10.0.0.1"})
    body = {"Node": "n1", "Name": name, "Checks": []}
    async with node.http.put(f"{node.url}/v1/session/create", json=body) as answer:
        return str((await answer.json())["ID"])
