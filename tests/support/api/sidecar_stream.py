"""Registers sidecars, and opens their configuration streams."""

import asyncio
import json
from typing import Any

import aiohttp

from tests.support.api.http_api import Node
from tests.support.promises import PATIENCE_S

SERVER_SIDECAR = {
    "Name": "echo-server-sidecar-proxy",
    "Kind": "connect-proxy",
    "Port": 20000,
    "Address": "127.0.0.1",
    "Proxy": {
        "DestinationServiceName": "echo-server",
        "DestinationServiceID": "echo-server-1",
        "LocalServicePort": 8080,
        "Upstreams": [
            {"UpstreamName": "backend", "DestinationName": "", "DestinationPort": 8080, "LocalBindPort": 21900}
        ],
    },
}
CLIENT_SIDECAR = {
    "Name": "echo-client-sidecar-proxy",
    "Kind": "connect-proxy",
    "Port": 20001,
    "Proxy": {
        "DestinationServiceName": "echo-client",
        "DestinationServiceID": "echo-client-1",
        "Upstreams": [
            {"UpstreamName": "backend", "DestinationName": "", "DestinationPort": 8080, "LocalBindPort": 21000}
        ],
    },
}


class Stream:
    """A sidecar's end of its stream: the sections as they stand."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self.response = response
        self.known: dict[str, Any] = {}
        self.versions: list[int] = []

    async def until(self, condition: Any) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while not condition(self.known):
                line = json.loads(await self.response.content.readline())
                self.versions.append(line.pop("Version"))
                self.known.update(line)


async def open_stream(node: Node, sidecar_id: str, body: dict[str, Any], pid: str = "4711") -> Stream:
    path = f"/v1/agent/connect/proxy/{sidecar_id}/stream"
    return Stream(await node.stream(path, body, **{"X-Lictor-Pid": pid}))


async def register(node: Node) -> None:
    assert (
        await node.put("/v1/agent/service/register", {"Name": "echo-server", "Port": 8080, "ID": "echo-server-1"})
        == ""
    )
    assert (
        await node.put("/v1/agent/service/register", {"Name": "echo-client", "Port": 0, "ID": "echo-client-1"}) == ""
    )
