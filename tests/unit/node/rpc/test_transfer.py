"""A snapshot transfer may be slow, but fails if the peer is silent."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path

import pytest

from node.errors import Unreachable
from node.rpc import transfer
from node.rpc.client import STREAM_ITEMS_MAX
from node.rpc.server import Call, Methods
from tests.support.promises import PATIENCE_S
from tests.support.rpc import rpc_ends

STALL_S = 0.3
CHUNKS, CHUNK = 200, b"x" * 65536


@pytest.fixture
def methods(monkeypatch: pytest.MonkeyPatch) -> Methods:
    monkeypatch.setattr(transfer, "STALL_S", STALL_S)
    monkeypatch.setattr("node.rpc.server.UPLOAD_KEEPALIVE_S", STALL_S / 15)

    async def save(call: Call) -> AsyncGenerator[bytes, None]:
        await asyncio.sleep(2 * STALL_S)
        for _ in range(2 * STREAM_ITEMS_MAX):
            yield b"x"

    async def restore(call: Call) -> bytes:
        await asyncio.sleep(2 * STALL_S)  # the upload is paused meanwhile, so pings are not read
        return b"%d" % sum([len(chunk) async for chunk in call.upload()])

    methods = Methods()
    methods.add_stream("save", save)
    methods.add("restore", restore)
    return methods


async def chunks() -> AsyncIterator[bytes]:
    for _ in range(CHUNKS):
        yield CHUNK


async def test_slow_transfers_succeed(tmp_path: Path, methods: Methods) -> None:
    async with rpc_ends(tmp_path, methods) as ends:
        connection = await ends.dial()
        items = transfer.download(connection, "save", b"")
        await anext(items)
        await connection.ping()  # the other items arrive before they are read
        assert len([item async for item in items]) == 2 * STREAM_ITEMS_MAX - 1
        assert int(await transfer.upload(connection, "restore", b"", chunks())) == CHUNKS * len(CHUNK)
        connection.close()


@pytest.mark.parametrize("is_upload", [False, True])
async def test_a_silent_peer_fails_the_transfer(tmp_path: Path, methods: Methods, is_upload: bool) -> None:
    async with rpc_ends(tmp_path, methods) as ends:
        connection = await ends.dial()
        connection.pause_reading()
        call = (
            transfer.upload(connection, "restore", b"", chunks())
            if is_upload
            else anext(transfer.download(connection, "save", b""))
        )
        with pytest.raises(Unreachable, match=r"no response for 0\.3 s"):
            await asyncio.wait_for(call, PATIENCE_S)
