"""RPC frames: a 4-byte big-endian length, then a MessagePack array ``[kind, call id, ...]``. Sans I/O.

Bodies are MessagePack too and are not decoded here. A frame's length is checked before memory is allocated for it.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Annotated

import msgspec

from node.errors import NodeError

REQUEST_BYTES_MAX = 9 * 1024 * 1024
"""Largest frame that a server accepts: the largest command (8 MiB) and its envelope."""
RESPONSE_BYTES_MAX = 128 * 1024 * 1024
"""Largest frame that a client accepts: the whole catalog of a large cluster."""

CallId = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Millis = Annotated[int, msgspec.Meta(ge=0, le=24 * 3600 * 1000)]
Short = Annotated[str, msgspec.Meta(max_length=64)]


class BadFrame(NodeError):
    """The peer sent an invalid frame; the connection is closed."""

    code = "bad-frame"


class _Frame(msgspec.Struct, frozen=True, array_like=True, tag_field="t"):
    call: CallId


class Request(_Frame, frozen=True, tag=1):
    """Starts a call. `timeout_ms`: the time left until the caller's deadline; 0 for a stream, which has none."""

    method: Short
    timeout_ms: Millis
    body: bytes
    upload: bool = False
    windowed: bool = False
    """Requests flow control for the items; see `node.backend.rpc.pacing`."""


class Response(_Frame, frozen=True, tag=2):
    """The result of a call; ends the call."""

    body: bytes


class Failure(_Frame, frozen=True, tag=3):
    """The error of a call, by its code in `node.errors`; ends the call."""

    code: Short
    text: str
    reason: Short = ""
    http_status: int = 500


class Item(_Frame, frozen=True, tag=4):
    """One item of a stream, or one chunk of an upload."""

    body: bytes


class End(_Frame, frozen=True, tag=5):
    """The end of a stream from a server, or of an upload from a client."""


class Cancel(_Frame, frozen=True, tag=6):
    """Cancels a call."""


class Ping(_Frame, frozen=True, tag=7):
    """Asks the peer for a Pong with the same `call`."""


class Pong(_Frame, frozen=True, tag=8):
    """The response to a Ping."""


class Part(_Frame, frozen=True, tag=9):
    """A piece of another frame of this call. An empty one announces that the frame is queued.

    Only used on paced connections; see `node.backend.rpc.pacing`.
    """

    body: bytes
    last: bool


class Credit(_Frame, frozen=True, tag=10):
    """Acknowledges the consumed items of a call or, with call id 0, the bodies received on a paced connection."""

    size: Annotated[int, msgspec.Meta(ge=0)]


Frame = Request | Response | Failure | Item | End | Cancel | Ping | Pong | Part | Credit

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Frame] = msgspec.msgpack.Decoder(Frame)
_length = struct.Struct(">I")


def serialize_frame(frame: Frame) -> bytes:
    """Return a frame's bytes without their length."""
    return _encoder.encode(frame)


def encode_frame(frame: Frame) -> bytes:
    """Return a frame's bytes, prefixed with their length."""
    body = _encoder.encode(frame)
    return _length.pack(len(body)) + body


class FrameReader:
    """Splits a byte stream into frames. Not to be used after it raised BadFrame."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterable[Frame]:
        """Return the frames that `data` completes. Raises BadFrame, possibly after yielding some."""
        if not self._buffer and 0 < len(data) - 4 == _length.unpack_from(data)[0] <= self._bytes_max:
            return (decode_frame(data[4:]),)  # the usual case: exactly one frame
        return self._split(data)

    def _split(self, data: bytes) -> Iterator[Frame]:
        buffer = self._buffer
        buffer += data
        while len(buffer) >= 4:
            (size,) = _length.unpack_from(buffer)
            if size > self._bytes_max:
                raise BadFrame(f"frame of {size} bytes exceeds {self._bytes_max}: split the request")
            end = 4 + size
            if len(buffer) < end:
                return
            body = buffer[4:end]
            del buffer[:end]  # only moves the buffer's start
            yield decode_frame(body)


def decode_frame(body: bytes | bytearray) -> Frame:
    """Reverse `serialize_frame`. Raises BadFrame."""
    try:
        return _decoder.decode(body)
    except (ValueError, RecursionError) as error:
        raise BadFrame(f"malformed frame ({error}): both ends must run the same version") from None
