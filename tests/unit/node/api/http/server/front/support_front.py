"""Shared helpers for tests of the HTTP listener."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from node.api.http.requests.context import HttpOptions
from tests.support.api.http_api import Node, serving

WEB = {
    "Node": "n2",
    "Address": "10.0.0.2",
    "NodeMeta": {"zone": "a"},
    "Service": {"ID": "web-1", "Service": "web", "Port": 80, "Tags": ["v1", "\u00fc"]},
    "Checks": [{"CheckID": "c1", "Name": "c", "Status": "passing", "ServiceID": "web-1"}],
}


SICK = WEB | {
    "Node": "n3",
    "Service": {"ID": "web-2", "Service": "web", "Port": 81},
    "Checks": [{"CheckID": "c2", "Name": "c", "Status": "critical", "ServiceID": "web-2"}],
}


@asynccontextmanager
async def both(directory: Path, options: HttpOptions | None = None) -> AsyncIterator[tuple[Node, int, int]]:
    """A node, the port of its listener, and one where its aiohttp protocol listens alone."""
    async with serving(directory, http_options=options) as node:
        for body in (WEB, SICK):
            await node.put("/v1/catalog/register", body)
        await node.put("/v1/kv/a/b", {"x": 1})
        await node.put("/v1/agent/service/register", {"Name": "mine", "Port": 1, "Check": {"TTL": "10m"}})
        loop = asyncio.get_running_loop()
        alone = await loop.create_server(node.runner.listener.create_aiohttp_protocol, "127.0.0.1", 0)
        try:
            yield node, node.port, alone.sockets[0].getsockname()[1]
        finally:
            alone.close()


HOST = b"Host: 127.0.0.1:8500\r\n"


def put(path: str, body: object = b"", *, method: str = "PUT", more: bytes = b"") -> bytes:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return f"{method} {path} HTTP/1.1\r\n".encode() + HOST + more + b"Content-Length: %d\r\n\r\n" % len(data) + data


def get(path: str, more: bytes = b"", *, method: bytes = b"GET") -> bytes:
    return method + b" " + path.encode() + b" HTTP/1.1\r\n" + HOST + more + b"\r\n"


def own(node: Node) -> int:
    return sum(not one.served_by_aiohttp() for one in node.runner.listener.connections)


READ, KV = get("/v1/health/service/web?stale"), put("/v1/kv/p", b"x\r\n\r\ny")
