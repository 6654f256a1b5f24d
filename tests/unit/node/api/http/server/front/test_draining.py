"""A stopping agent responds to every request on the connections that it has accepted."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from node.host import draining
from tests.support.api.http_api import Node, serving
from tests.support.http.raw import RawClient
from tests.support.promises import PATIENCE_S, eventually
from tests.unit.node.api.http.server.front.support_front import HOST, READ, get, put

WRITE = put("/v1/kv/a", b"value")
CHUNKED = b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n5\r\nvalue\r\n0\r\n\r\n"


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(draining, "DRAIN_S", PATIENCE_S)
    monkeypatch.setattr(draining, "IDLE_S", 0.0)


@asynccontextmanager
async def stopping(node: Node) -> AsyncIterator[None]:
    stopped = asyncio.create_task(node.runner.cleanup())
    await eventually(lambda: node.runner.listener.closing)
    await asyncio.wait([stopped], timeout=5 * draining.POLL_S)
    yield
    await stopped


async def require_last_response(client: RawClient, status: int = 200) -> None:
    response = await client.answer()
    assert (response.status, response.header("Connection")) == (status, "close")
    assert await client.ended() == b""


@pytest.mark.parametrize(
    ("request_", "sent"),
    [(READ, 0), (READ, 10), (WRITE, -2), (CHUNKED, 0), (CHUNKED, -8)],
    ids=["nothing", "part of the head", "part of the body", "nothing for aiohttp", "part of a body for aiohttp"],
)
async def test_a_request_that_is_on_its_way_is_served(tmp_path: Path, request_: bytes, sent: int) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        client.send(request_[:sent])
        await node.get("/v1/status/leader")  # by now, the agent has accepted the connection
        async with stopping(node):
            client.send(request_[sent:])
            await require_last_response(client)


async def test_a_kept_alive_connection_is_told_to_close(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        for _ in range(3):  # the response is cached from now on
            client.send(READ)
            await client.answer()
        monkeypatch.setattr(draining, "IDLE_S", PATIENCE_S)
        async with stopping(node):
            client.send(READ)
            await require_last_response(client)


@pytest.mark.parametrize(("path", "status"), [("catalog/nodes", 200), ("agent/connect/ca/leaf/web", 500)])
async def test_a_blocking_query_gets_a_response(tmp_path: Path, path: str, status: int) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        client.send(get(f"/v1/{path}"))
        index = (await client.answer()).header("X-Consul-Index")
        client.send(get(f"/v1/{path}?index={index}&wait=10m"))
        await node.get("/v1/status/leader")
        async with stopping(node):
            await require_last_response(client, status)
