"""An agent that caches its sidecars' configuration, and servers that go away."""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from node.agent.proxy_config import feed
from node.backend.interface import Contact, ViewEvent
from node.backend.protocol.declarations import decode_rpc
from node.backend.protocol.operator_rpcs import OpenKeys
from node.errors import NoLeader
from node.server.backend.gateway_keys import GatewayKeys
from tests.support.api.http_api import Node, SigningBackend, TestCa, serving

STARTING = {"X-Lictor-Starting": "1"}


class Servers(SigningBackend):
    """Servers that can be unreachable, or answer with a state from before everything was written."""

    def __init__(self) -> None:
        super().__init__(TestCa())
        self.up = asyncio.Event()
        self.up.set()
        self.is_behind = False
        self.opens_keys = True

    def stop(self) -> None:
        self.up.clear()
        self.away = NoLeader()

    def resume(self) -> None:
        self.up.set()
        self.away = None

    def contact(self) -> Contact:
        return Contact(self.up.is_set(), 0)

    async def subscribe(self, name: str, params: Mapping[str, Any] | None = None) -> AsyncIterator[ViewEvent]:
        if self.is_behind:
            yield ViewEvent(1, True, {})
        await self.up.wait()
        async for event in super().subscribe(name, params):
            yield event

    async def operator(self, rpc_name: str, params: Mapping[str, Any] | None = None) -> Any:
        if rpc_name != OpenKeys.spec.name:
            return await super().operator(rpc_name, params)
        if not (self.up.is_set() and self.opens_keys):
            raise NoLeader
        return await GatewayKeys(lambda: self.machine.store, self.secrets).open(decode_rpc(OpenKeys, params or {}))


@pytest.fixture
async def servers(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Servers]:
    monkeypatch.setattr(feed, "FIRST_UPDATE_WAIT_S", 0.05)
    made = Servers()
    await made.use_root()
    yield made
    await made.close()


def agent(directory: Path, servers: Servers, **options: Any) -> AbstractAsyncContextManager[Node]:
    return serving(directory, backend=servers, heartbeat_s=0.02, cache_after_s=0.0, **options)


async def opened(node: Node, **headers: str) -> aiohttp.ClientResponse:
    proxy = {"DestinationServiceName": "edge", "DestinationServiceID": "edge"}
    body = {"Name": "edge-sidecar-proxy", "Kind": "connect-proxy", "Port": 20000, "Proxy": proxy}
    return await node.stream("/v1/agent/connect/proxy/edge-sidecar-proxy/stream", body, **headers)


async def section(stream: aiohttp.ClientResponse, name: str) -> Any:
    """Return the next version of a section."""
    while name not in (line := json.loads(await stream.content.readline())):
        pass
    return line[name]


async def sections(stream: aiohttp.ClientResponse, lines: int = 15) -> set[str]:
    """Return the names of the sections in the next lines, most of which are heartbeats."""
    return {name for _ in range(lines) for name in json.loads(await stream.content.readline())} - {"Version"}
