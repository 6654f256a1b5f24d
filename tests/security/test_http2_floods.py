"""HTTP/2 frame floods from a caller, the local app or an upstream instance cause bounded memory, work and responses.
The bounds are counts, so they do not depend on timing.

The attacks are rapid reset (CVE-2023-44487), MadeYouReset (CVE-2025-8671), CONTINUATION floods (CVE-2024-27316 and
others), and the 2019 floods of pings, settings, resets and empty frames.
"""

import struct

import pytest
from h2.errors import ErrorCodes
from hpack import Encoder

from proxy.http.h2.core import BLOCK_BYTES_MAX
from proxy.http.h2.frames import frame
from tests.security.support_http2_floods import (
    ASKED,
    READ_BYTES,
    attacked,
    both,
)
from tests.support.http.http2_cases import PING, SETTINGS
from tests.support.timing.virtual_time import in_virtual_time

CONTROLS = 1000
"""Pings and settings that are answered to an end that reads nothing."""


RESET = struct.pack(">L", ErrorCodes.CANCEL)


BEYOND = struct.pack(">L", (1 << 31) - 1)


@both
@pytest.mark.parametrize(
    "how",
    [
        "RST_STREAM",
        "a window beyond bounds",
        "a window by nothing",
        "a PRIORITY of four bytes",
        "trailers that do not end",
        "DATA after the end",
    ],
)
@in_virtual_time
async def test_rapid_reset(direction: str, how: str) -> None:
    """By resets of its own, and by those that it makes us send."""
    async with attacked(direction) as v:
        many = 20 * v.side.options.resets_max
        most = v.side.options.resets_max
        if how == "RST_STREAM":
            flood = v.requests(many, after=RESET)
        elif how == "a window beyond bounds":
            flood = v.requests(many, after=BEYOND, kind=8)
        elif how == "a window by nothing":
            flood = v.requests(many, after=bytes(4), kind=8)
        elif how == "a PRIORITY of four bytes":
            flood = v.requests(many, after=bytes(4), kind=2)
        elif how == "trailers that do not end":
            flood = v.requests(many, after=b"\x00\x01x\x01y", kind=1, flags=4, end=False)
        else:
            flood = v.requests(many, after=b"x", kind=0)
        v.send(flood)
        assert v.client.aborted
        assert v.client.codes == [ErrorCodes.ENHANCE_YOUR_CALM]
        assert v.far.frames[1] <= most + 2, "no more than so many got through"
        assert v.under_way == 0


@both
@pytest.mark.parametrize("how", ["a field's name", "no method", "a length and no body", "a body that is too long"])
@in_virtual_time
async def test_flood_of_malformed_requests(direction: str, how: str) -> None:
    """None of them is asked for; each counts as a stream that is reset."""
    malformed = {"a field's name": ASKED + b"\x00\x01X\x01y", "no method": b"\x84\x86"}
    length = ASKED + Encoder().encode([(b"content-length", b"3")], huffman=False)
    async with attacked(direction) as v:
        passed = v.far.frames[1]
        flood = []
        for at in range(v._next, v._next + 40 * v.side.options.resets_max, 2):
            if how == "a body that is too long":
                flood += [frame(1, 4, at, length), frame(0, 0, at, b"four")]
            else:
                flood.append(frame(1, 5, at, malformed.get(how, length)))
        v.send(b"".join(flood))
        assert v.client.aborted
        assert v.client.codes == [ErrorCodes.ENHANCE_YOUR_CALM]
        assert v.client.frames[3] <= v.side.options.resets_max + READ_BYTES // 10
        if how != "a body that is too long":
            assert v.far.frames[1] == passed
        assert v.under_way == 0


@both
@in_virtual_time
async def test_occasional_resets_are_not_treated_as_a_flood(direction: str) -> None:
    async with attacked(direction) as v:
        for _ in range(v.side.options.resets_max + 100):
            at = v._next
            v.send(v.requests(2))
            v.send(frame(3, 0, at, RESET))
            v.far.peer.write(b"".join(frame(1, 5, n, b"\x88") for n in range(at, at + 4, 2)))
            assert not v.client.over
            assert v.under_way == 0


@both
@pytest.mark.parametrize("state", ["answered", "old"])
@in_virtual_time
async def test_cancelling_established_streams_spares_the_others(direction: str, state: str) -> None:
    """A proxy puts many clients' streams on one connection, and cancels all those of a client that leaves."""
    async with attacked(direction) as v:
        v.send(v.requests(1))
        for _ in range(v.side.options.resets_max // 100 + 1):
            streams = range(v._next, v._next + 200, 2)
            v.send(v.requests(len(streams)))
            for stream in streams:
                if state == "answered":
                    v.far.peer.write(frame(1, 4, stream, b"\x88"))
                else:
                    v.connection._exchanges[stream].started -= 1
            v.send(b"".join(frame(3, 0, stream, RESET) for stream in streams))
            assert not v.client.over
            assert v.under_way == 1
        v.send(v.requests(4 * v.side.options.resets_max, after=RESET))
        assert v.client.codes == [ErrorCodes.ENHANCE_YOUR_CALM]


@both
@in_virtual_time
async def test_steady_cancellations_are_forgiven_but_earn_no_credit(direction: str) -> None:
    async with attacked(direction) as v:
        v.send(v.requests(1))
        most = v.side.options.resets_max
        for _ in range(3 * most):
            stream = v._next
            v.send(v.requests(1))
            v.connection._guard._last_reset_at -= 0.015
            v.send(frame(3, 0, stream, RESET))
        assert (v.client.codes, v.under_way) == ([], 1)
        v.connection._guard._last_reset_at -= 3600
        passed = v.far.frames[1]
        v.send(v.requests(20 * most, after=RESET))
        assert v.client.codes == [ErrorCodes.ENHANCE_YOUR_CALM]
        assert v.far.frames[1] - passed <= most + 1


@both
@in_virtual_time
async def test_faster_cancellations_let_open_streams_finish_but_no_more_start(direction: str) -> None:
    async with attacked(direction) as v:
        v.send(v.requests(1))
        for _ in range(20 * v.side.options.resets_max):
            stream = v._next
            v.send(v.requests(1))
            v.connection._exchanges[stream].started -= 0.1
            v.send(frame(3, 0, stream, RESET))
            if v.client.codes:
                break
        assert (v.client.codes, v.client.over, v.under_way) == ([ErrorCodes.NO_ERROR], False, 1)
        passed = v.far.frames[1]
        v.send(v.requests(1))
        assert v.client.resets[-1] == (v._next - 2, ErrorCodes.REFUSED_STREAM)
        v.send(v.requests(v.side.options.streams_max, after=RESET))
        assert v.client.codes[-1] == ErrorCodes.ENHANCE_YOUR_CALM, "a client that ignores the GOAWAY"
        assert v.far.frames[1] == passed


@both
@pytest.mark.parametrize("piece", [0, 100, 16384])
@in_virtual_time
async def test_endless_header_block(direction: str, piece: int) -> None:
    async with attacked(direction) as v:
        v.send(frame(1, 0, v._next, ASKED) + frame(9, 0, v._next, bytes(piece)) * 1000)
        assert v.client.ended
        assert v.client.codes == [ErrorCodes.ENHANCE_YOUR_CALM]
        core = v.connection._endpoint.core
        assert (core._fragments, core._partial_frame) == ([], b""), "nothing of it is kept"
        assert core._block_bytes <= BLOCK_BYTES_MAX + 16384
        assert v.far.frames[1] == 1, "nothing of it went on"


@both
@in_virtual_time
async def test_header_decompression_bomb(direction: str) -> None:
    """A few bytes that name one large entry of the table again and again."""
    async with attacked(direction) as v:
        large = b"\x40\x01x\x7f\xa1\x1e" + b"v" * 4000
        v.send(frame(1, 4, v._next, ASKED + large))
        at = v._next + 2
        v.send(frame(1, 4, at, ASKED + b"\xbf" * 10_000))
        assert v.client.resets == [(at, ErrorCodes.ENHANCE_YOUR_CALM)]
        assert v.far.frames[1] == 2
        assert v.connection._endpoint.core._decoder._block == b""
        held = v.side.memory.used
        for n in range(2 * v.side.options.resets_max):
            v.send(frame(1, 4, at + 2 + 2 * n, ASKED + b"\xbf" * 100))
        assert v.client.aborted
        assert v.client.codes == [ErrorCodes.ENHANCE_YOUR_CALM]
        assert v.far.frames[1] == 2
        assert v.side.memory.used <= held


@both
@in_virtual_time
async def test_an_oversized_frame_is_rejected_before_it_arrives(direction: str) -> None:
    async with attacked(direction) as v:
        v.send(b"\xff\xff\xff\x00\x00\x00\x00\x00\x01")
        assert v.client.codes == [ErrorCodes.FRAME_SIZE_ERROR]


@both
@pytest.mark.parametrize("control", [PING, SETTINGS])
@in_virtual_time
async def test_pings_and_settings(direction: str, control: bytes) -> None:
    async with attacked(direction) as v:
        kind = control[3]
        before = v.client.frames[kind]
        v.send(control * 5000)
        assert v.client.frames[kind] == before + 5000, "who reads its answers gets them"
        v.connection.receiver.pause_reading()
        v.send(control * 50_000)
        assert v.client.aborted
        at_once = READ_BYTES // len(control) + 1
        assert v.client.frames[kind] <= before + 5000 + CONTROLS + at_once


@both
@in_virtual_time
async def test_ping_flood_from_an_upstream_peer(direction: str) -> None:
    """An app or an instance that makes us answer and reads nothing."""
    async with attacked(direction) as v:
        v.far.peer.pause_reading()
        for _ in range(20):
            v.far.peer.write(PING * 100)
        assert v.far.aborted
        assert v.far.frames[6] <= CONTROLS + 100
        assert not v.client.over, "the client is asked to bear nothing of it"


@both
@pytest.mark.parametrize(
    "nothing",
    [
        frame(2, 0, 77, struct.pack(">LB", 0, 1)),
        frame(99, 0, 0, b"x" * 10),
        frame(8, 0, 1, struct.pack(">L", 1)),
        frame(3, 0, 1, RESET),
        frame(6, 1, 0, b"12345678"),
        frame(4, 1, 0, b""),
    ],
    ids=["priority", "unknown", "a window that is gone", "a reset of what is gone", "pong", "settings' ack"],
)
@in_virtual_time
async def test_frames_that_need_no_reply_are_neither_answered_nor_buffered(direction: str, nothing: bytes) -> None:
    async with attacked(direction) as v:
        sent, passed = v.client.bytes, v.far.bytes
        v.send(nothing * 20_000)
        assert (v.client.bytes, v.far.bytes) == (sent, passed)
        assert not v.client.over
        assert v.connection._endpoint.core._streams == {}
        assert v.side.memory.used == 0
