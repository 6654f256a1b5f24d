"""Frames and ends of a connection for tests of the HTTP/2 core."""

import struct

from h2.errors import ErrorCodes
from hpack import Encoder

from proxy.http.h2.core import Http2Core
from proxy.http.h2.events import StreamReset
from proxy.http.h2.frames import PREFACE, frame

Fields = list[tuple[bytes, bytes]]


ASK: Fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/a")]


SETTINGS = frame(4, 0, 0, b"")


ACK = frame(4, 1, 0, b"")


def server(*, known: bool = True, streams_max: int = 4) -> Http2Core:
    core = Http2Core(client=False, streams_max=streams_max, stream_window=100_000, list_bytes_max=65536)
    core.receive(PREFACE + SETTINGS + (ACK if known else b""))
    core.take_output()
    return core


def head(stream_id: int, fields: Fields, *, end: bool = False, flags: int = 4) -> bytes:
    """HEADERS whose block changes no table."""
    encoder = Encoder()
    return frame(1, flags + int(end), stream_id, encoder.encode(fields, huffman=False))


def data(stream_id: int, body: bytes = b"", *, end: bool = False) -> bytes:
    return frame(0, int(end), stream_id, body)


def number(value: int) -> bytes:
    return struct.pack(">L", value)


def setting(code: int, value: int) -> bytes:
    return frame(4, 0, 0, struct.pack(">HL", code, value))


E = ErrorCodes


def reset_of(core: Http2Core, wrong: bytes) -> int:
    """Return the code by which stream 1 is reset for these bytes, which end nothing else."""
    events = core.receive(wrong)
    assert isinstance(events[-1], StreamReset)
    assert events[-1].stream_id == 1
    assert events[-1].text, "it is told why"
    code = events[-1].code
    assert core.take_output().endswith(frame(3, 0, 1, number(code)))
    assert core.sendable_bytes(1) == -1
    return code
