"""A snapshot transfer may be slow and has flow control, but fails if the peer is silent."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from node.backend.rpc import transfer
from node.backend.rpc.client import STREAM_ITEMS_MAX, ClientConnection
from node.backend.rpc.frames import Credit, Frame, Request
from node.backend.rpc.methods import Call, Methods
from node.backend.rpc.server import ServerConnection
from node.errors import BadRequest, Unreachable
from tests.support.api.rpc import rpc_ends
from tests.support.promises import PATIENCE_S, eventually

STALL_S = 0.3
CHUNKS, CHUNK = 200, b"x" * 65536


@pytest.fixture
def methods(monkeypatch: pytest.MonkeyPatch) -> Methods:
    monkeypatch.setattr(transfer, "STALL_S", STALL_S)
    monkeypatch.setattr("node.backend.rpc.server.UPLOAD_KEEPALIVE_S", STALL_S / 15)

    async def save(call: Call) -> AsyncGenerator[bytes]:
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


async def test_slow_transfers_succeed_with_an_older_server(
    tmp_path: Path, methods: Methods, monkeypatch: pytest.MonkeyPatch
) -> None:
    receive = ServerConnection.frame_received

    def without_flow_control(connection: ServerConnection, frame: Frame) -> None:
        assert not isinstance(frame, Credit)
        receive(connection, replace(frame, windowed=False) if isinstance(frame, Request) else frame)

    monkeypatch.setattr(ServerConnection, "frame_received", without_flow_control)
    async with rpc_ends(tmp_path, methods) as ends:
        connection = await ends.dial()
        items = transfer.download(connection, "save", b"")
        await anext(items)
        await connection.ping()  # the other items arrive before they are read
        assert len([item async for item in items]) == 2 * STREAM_ITEMS_MAX - 1
        assert int(await transfer.upload(connection, "restore", b"", chunks())) == CHUNKS * len(CHUNK)
        assert not connection.closed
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


class Source:
    """Yields 32 MiB, and counts the bytes that it has produced."""

    SIZE = 512 * len(CHUNK)

    def __init__(self) -> None:
        self.produced, self.is_closed = 0, False

    async def chunks(self, call: Call | None = None) -> AsyncGenerator[bytes]:
        try:
            while self.produced < self.SIZE:
                self.produced += len(CHUNK)
                yield CHUNK
        finally:
            self.is_closed = True

    async def wait_until_idle(self, *connections: ClientConnection) -> None:
        """Wait until a round trip on every connection releases no more data. Fails if one is blocked."""
        before = 0
        async with asyncio.timeout(PATIENCE_S):
            while not before or before != self.produced:
                before = self.produced
                for connection in 3 * connections:
                    await connection.ping()


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_slow_reader_slows_a_forwarded_download(tmp_path: Path, is_cancelled: bool) -> None:
    source, methods = Source(), Methods()
    methods.add_stream("save", source.chunks)
    methods.add_stream("forward", lambda call: transfer.download(upstream, "save", b""))
    async with rpc_ends(tmp_path, methods) as ends:
        connection, upstream = await ends.dial(), await ends.dial("server-2")
        items = transfer.download(connection, "forward", b"")
        first = await anext(items)
        await source.wait_until_idle(connection, upstream)
        assert source.produced < 5 << 20
        if is_cancelled:
            await items.aclose()
            await eventually(lambda: source.is_closed)
        else:
            assert len(first) + sum([len(item) async for item in items]) == Source.SIZE


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_a_slow_reader_slows_a_forwarded_upload(tmp_path: Path, is_rejected: bool) -> None:
    source, methods, may_read = Source(), Methods(), asyncio.Event()

    async def restore(call: Call) -> bytes:
        await may_read.wait()
        if is_rejected:
            raise BadRequest("rejected")
        return b"%d" % sum([len(chunk) async for chunk in call.upload()])

    methods.add("restore", restore)
    methods.add("forward", lambda call: transfer.upload(upstream, "restore", b"", call.upload()))
    async with rpc_ends(tmp_path, methods) as ends:
        connection, upstream = await ends.dial(), await ends.dial("server-2")
        upload = asyncio.create_task(transfer.upload(connection, "forward", b"", source.chunks()))
        await source.wait_until_idle(connection, upstream)
        assert source.produced < Source.SIZE / 2
        may_read.set()
        if is_rejected:
            with pytest.raises(BadRequest, match="rejected"):
                await asyncio.wait_for(upload, PATIENCE_S)
        else:
            assert int(await upload) == Source.SIZE
