"""The connections between servers."""

from __future__ import annotations

import asyncio
import ssl
from types import SimpleNamespace

import pytest

from node.errors import Unreachable
from node.server.backend import peers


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
