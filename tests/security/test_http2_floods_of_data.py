"""HTTP/2 floods of data, window updates and responses cause bounded memory and work."""

import struct
from typing import Any

import pytest
from h2.errors import ErrorCodes
from hpack import Encoder

from proxy.http.h2.endpoint import STREAM_WINDOW_BYTES, UNREAD_BYTES_MAX
from proxy.http.h2.frames import frame
from proxy.net.memory_budget import MemoryBudget
from tests.security.support_http2_floods import (
    attacked,
    both,
)
from tests.support.timing.virtual_time import in_virtual_time
from tests.unit.proxy.http.h2.support_inbound import DENIED


@both
@pytest.mark.parametrize("size", [0, 1])
@in_virtual_time
async def test_data_in_very_small_pieces(direction: str, size: int) -> None:
    async with attacked(direction) as v:
        stream_id = v._next
        v.send(v.requests(1, end=False))
        v.far.peer.write(frame(4, 0, 0, struct.pack(">HL", 4, 0)))  # it takes nothing, from now on
        sent = v.client.bytes
        v.send(frame(0, 0, stream_id, b"x" * size) * 50_000)
        (exchange,) = v.connection._exchanges.values()
        assert len(exchange.to_server) <= 8
        assert exchange.replay is not None
        assert len(exchange.replay.parts) <= 8
        assert v.client.bytes - sent <= 64, "no answer but a window or two"
        assert v.side.memory.used <= STREAM_WINDOW_BYTES + 1024


@both
@in_virtual_time
async def test_data_beyond_an_exhausted_window(direction: str) -> None:
    async with attacked(direction) as v:
        v.send(v.requests(1, end=False))
        v.far.peer.write(frame(4, 0, 0, struct.pack(">HL", 4, 0)))
        v.send(frame(0, 0, v._next - 2, bytes(16384)) * 100)
        assert v.client.codes == [ErrorCodes.FLOW_CONTROL_ERROR]
        assert v.side.memory.used == 0


@both
@in_virtual_time
async def test_data_and_headers_on_closed_streams(direction: str) -> None:
    """A stream is reset once for it; what comes after that is neither answered nor kept (RFC 9113, section 5.1)."""
    async with attacked(direction) as v:
        v.send(frame(0, 0, 1, b"") * 1000)
        assert v.client.frames[3] == 1
        sent, refused = v.client.bytes, b"\x00\x01X\x01y"
        v.send((frame(0, 0, 1, b"x" * 100) + frame(1, 5, 1, refused)) * 10_000)
        windows = v.client.frames[8] * 13
        assert v.client.bytes <= sent + windows, "but the connection's window, which is to stay as wide as it is"
        assert not v.client.over
        assert v.connection._endpoint.core._streams == {}


@pytest.mark.slow
@both
@in_virtual_time
async def test_flood_of_requests_with_local_replies(direction: str) -> None:
    """Whoever is denied, or gets nobody, asks again and again and reads no answer."""
    async with attacked(direction, DENIED) as v:
        v.connection.receiver.pause_reading()
        at_once, answer_bytes = 100, 256
        for _ in range(500):
            v.send(v.requests(at_once))
        assert v.client.aborted
        assert v.client.bytes <= UNREAD_BYTES_MAX + at_once * answer_bytes
        assert v.far.frames[1] == 0


@both
@in_virtual_time
async def test_a_client_that_never_reads_its_responses(direction: str) -> None:
    """A window of 0 on all streams, each with a long answer."""
    async with attacked(direction) as v:
        budget = v.side.manager.memory = MemoryBudget(1_000_000)
        v.send(frame(4, 0, 0, struct.pack(">HL", 4, 0)))
        peak = 0
        for _ in range(200):
            at = v._next
            if v.client.over:
                break
            v.send(v.requests(1))
            if v.far.frames[1] * 2 <= at:
                continue  # refused
            stream_id = 2 * v.far.frames[1] - 1
            v.far.peer.write(frame(1, 4, stream_id, b"\x88"))
            for _ in range(STREAM_WINDOW_BYTES // 16384):
                v.far.peer.write(frame(0, 0, stream_id, bytes(16384)))
            peak = max(peak, budget.used)
        assert 500_000 < peak <= 1_000_000
        assert v.under_way <= 1_000_000 // 16384 + 1
        assert v.client.frames[0] == 0
        assert v.client.frames[3] >= 100, "the others were turned away"


@both
@in_virtual_time
async def test_flood_of_informational_responses(direction: str) -> None:
    async with attacked(direction) as v:
        v.send(v.requests(1))
        before = v.client.frames[1]
        hint = Encoder().encode([(b":status", b"103")], huffman=False)
        for _ in range(1000):
            v.far.peer.write(frame(1, 4, 3, hint))
        assert v.far.over
        assert v.client.frames[1] - before <= 101
        assert v.under_way == 0


class Asked(list[Any]):
    """What waits to be sent on a stream; it counts how often somebody asks whether anything does."""

    times = 0

    def __len__(self) -> int:
        Asked.times += 1
        return super().__len__()


@both
@pytest.mark.parametrize("whose", ["the client", "the far end"])
@pytest.mark.parametrize("by", ["WINDOW_UPDATE", "SETTINGS"])
@in_virtual_time
async def test_small_window_updates_are_processed_in_one_pass(direction: str, whose: str, by: str) -> None:
    async with attacked(direction) as v:
        v.send(v.requests(50))
        assert v.under_way == 50
        for exchange in v.connection._exchanges.values():
            exchange.to_client = Asked()
            exchange.to_server = Asked()
        Asked.times = 0
        peer = v.client.peer if whose == "the client" else v.far.peer
        if by == "SETTINGS":
            peer.write(b"".join(frame(4, 0, 0, struct.pack(">HL", 4, 65535 + n % 2)) for n in range(1, 502)))
        else:
            peer.write(frame(8, 0, 0, struct.pack(">L", 1)) * 500)
        assert Asked.times <= 50 * 4
        assert not v.client.over
