"""Each non-Raft request on a server's event loop is counted once, whichever interface it arrives on."""

import asyncio
import socket
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from dnslib import DNSRecord

from node.api.dns.server import DnsServer
from node.backend.protocol.wire import ApplyReply, encode
from node.backend.rpc.methods import Call, Methods
from raftstate.loop_load import LOOP
from raftstate.state.commands import KVSet
from tests.support.api.http_api import serving
from tests.support.api.rpc import rpc_ends
from tests.support.api.server_parts import server_writes
from tests.support.promises import PATIENCE_S


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/status/leader"),
        ("POST", "/v1/agent/connect/authorize"),  # left to aiohttp
    ],
)
async def test_http_requests_are_counted(tmp_path: Path, method: str, path: str) -> None:
    async with serving(tmp_path) as node:
        before = LOOP.requests
        async with node.http.request(method, node.url + path, data=b"" if method == "GET" else b"{}") as answer:
            await answer.read()
        assert answer.status in (200, 400)
        assert LOOP.requests - before == 1


async def test_a_write_is_deducted_because_it_waits_for_raft_anyway() -> None:
    route = AsyncMock(run=AsyncMock(return_value=encode(ApplyReply(1))))
    before = LOOP.requests
    await server_writes(None, route).apply(KVSet("a", b""))
    assert LOOP.requests - before == -1


async def test_rpc_calls_are_counted(tmp_path: Path) -> None:
    async def echo(call: Call) -> bytes:
        return call.body

    methods = Methods()
    methods.add("echo", echo)
    async with rpc_ends(tmp_path, methods) as ends:
        connection = await ends.dial()
        before = LOOP.requests
        assert await connection.call("echo", b"x", PATIENCE_S) == b"x"
        assert LOOP.requests - before == 1
        connection.close()


async def test_dns_queries_are_counted(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        dns = DnsServer(node.backend, node.agent)
        await dns.start("127.0.0.1", 0)
        before = LOOP.requests
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            loop = asyncio.get_running_loop()
            await loop.sock_connect(client, ("127.0.0.1", dns.port))
            await loop.sock_sendall(client, bytes(DNSRecord.question("web.service.consul").pack()))
            async with asyncio.timeout(PATIENCE_S):
                await loop.sock_recv(client, 4096)
        await dns.stop()
        assert LOOP.requests - before == 1
