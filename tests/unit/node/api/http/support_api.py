"""Shared helpers for tests of the HTTP API."""

from typing import Any

from tests.support.api.http_api import Node


async def text(node: Node, method: str, path: str, **kwargs: Any) -> tuple[int, str]:
    async with node.http.request(method, node.url + path, **kwargs) as answer:
        return answer.status, await answer.text()
