"""The connections between servers."""

import asyncio
import ssl
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from node.errors import TimedOut, Unreachable
from node.server.backend import peers
from tests.support.timing.virtual_time import in_virtual_time


async def test_a_slow_handshake_holds_up_no_caller_and_serves_a_later_one(monkeypatch: pytest.MonkeyPatch) -> None:
    connection = SimpleNamespace(closed=False)
    handshakes: list[asyncio.Future[object]] = []

    async def dial(*_: object, **options: object) -> object:
        handshakes.append(asyncio.get_running_loop().create_future())
        return await handshakes[-1]

    monkeypatch.setattr(peers, "dial", dial)
    monkeypatch.setattr(peers, "CALLER_WAIT_S", 0.001)
    servers = peers.PeerConnections(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "dc1")
    for _ in range(2):
        with pytest.raises(Unreachable, match="has not completed its handshake"):
            await servers.get("server-2", "127.0.0.1:8301")
    (handshake,) = handshakes
    handshake.set_result(connection)
    assert await servers.get("server-2", "127.0.0.1:8301") is connection


@in_virtual_time
async def test_a_request_to_all_servers_waits_once_for_a_paused_one(monkeypatch: pytest.MonkeyPatch) -> None:
    running = asyncio.Event()

    async def call(method: str, body: bytes, timeout_s: float) -> bytes:
        try:
            async with asyncio.timeout(timeout_s):
                await running.wait()
                await asyncio.sleep(0.6)  # it is 300 ms away
        except TimeoutError:
            raise TimedOut("no response") from None
        return b"\1"

    monkeypatch.setattr(peers, "dial", AsyncMock(return_value=Mock(closed=False, call=call)))
    servers = peers.PeerConnections(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "dc1")
    ask = partial(servers.ask, "server-2", "127.0.0.1:8301", b"")
    with pytest.raises(TimedOut):
        await ask(2.0)
    with pytest.raises(Unreachable, match="has stopped responding"):
        await ask(2.0)
    running.set()
    await asyncio.sleep(0.61)
    assert [await ask(0.7) for _ in range(10)] == [b"\1"] * 10
    await servers.close()
