"""Frames of ``lictor-mux/5``. Pure.

Header, 8 bytes, big-endian::

    kind: 8 bits | payload length: 24 bits | stream id: 32 bits

Stream ids are odd and increasing, and are chosen by the side that dialed the session; id 0 is the session itself.
A DATA payload may be as long as the length field allows and is delivered in pieces as it arrives, so a long frame
needs no buffer. Every other payload is short, so the parser's buffer is bounded.
"""

import struct
from typing import Final

from proxy.errors import MuxError

DATA: Final = 1
"""Data of a stream."""
FIN: Final = 2
"""The end of the sender's data; no payload."""
WINDOW: Final = 3
"""Payload u32: further bytes that the receiver grants."""
OPEN: Final = 4
"""Opens a stream; payload: the requested service or ``SERVICE/PORT``, UTF-8.

NUL and `MuxStream.dialed` may follow.
"""
ACCEPT: Final = 5
"""The stream is accepted and the app connected; no payload."""
REFUSE: Final = 6
"""The stream is refused, and no byte of it reached the app; payload: code u8, reason UTF-8.

NUL and `MuxStream.peer_cause` may follow.
"""
RESET: Final = 7
"""The stream is dropped in both directions; payload as for REFUSE."""
PING: Final = 8
"""Payload: up to 8 bytes, which PONG returns."""
PONG: Final = 9
GOAWAY: Final = 10
"""The sender accepts no more streams; open ones continue. Payload: code u8, reason UTF-8."""
RENEWAL: Final = 11
"""A piece of the proof of a renewed certificate (:mod:`proxy.identity.renewal`). An empty one ends the proof."""

HEADER_BYTES: Final = 8
MAX_CONTROL_BYTES: Final = 1024
"""Longest payload of a frame that is not DATA."""
CAUSE_CHARS_MAX: Final = 32
COPY_BYTES: Final = 16 * 1024
"""Shorter pieces of DATA are copied, so that they do not keep the whole read buffer alive."""

_NAMES: Final = {
    DATA: "DATA", FIN: "FIN", WINDOW: "WINDOW", OPEN: "OPEN", ACCEPT: "ACCEPT", REFUSE: "REFUSE",
    RESET: "RESET", PING: "PING", PONG: "PONG", GOAWAY: "GOAWAY", RENEWAL: "RENEWAL",
}  # fmt: skip

# Codes of REFUSE, RESET and GOAWAY.
NORMAL: Final = 0
DENIED: Final = 1
APP_DOWN: Final = 2
DRAINING: Final = 3
TOO_MANY: Final = 4
WRONG_SERVICE: Final = 5
NOT_READY: Final = 6
CANCELLED: Final = 7
LOST: Final = 8
PROTOCOL_ERROR: Final = 9
TIMED_OUT: Final = 10
REVOKED: Final = 11
TRUNCATED: Final = 12
CODE_NAMES: Final = {
    NORMAL: "normal", DENIED: "denied", APP_DOWN: "app-down", DRAINING: "draining", TOO_MANY: "too-many-streams",
    WRONG_SERVICE: "wrong-service", NOT_READY: "not-ready", CANCELLED: "cancelled", LOST: "session-lost",
    PROTOCOL_ERROR: "protocol-error", TIMED_OUT: "timed-out", REVOKED: "revoked", TRUNCATED: "truncated",
}  # fmt: skip

_ON_SESSION: Final = frozenset({PING, PONG, GOAWAY, RENEWAL})

HEADER: Final = struct.Struct(">II")
_pack_header: Final = HEADER.pack
_unpack_header: Final = HEADER.unpack_from
_U32: Final = struct.Struct(">I")

Frame = tuple[int, int, bytes | memoryview]
"""Kind, stream id and payload of a frame, or of a piece of a DATA frame. It is a plain tuple for speed."""


def header(kind: int, stream_id: int, length: int) -> bytes:
    """Return the header of a frame whose payload of ``length`` bytes follows."""
    return _pack_header(kind << 24 | length, stream_id)


def frame(kind: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Return a whole frame with a short payload."""
    return _pack_header(kind << 24 | len(payload), stream_id) + payload


def window(stream_id: int, credit: int) -> bytes:
    """Return a WINDOW frame."""
    return _pack_header(WINDOW << 24 | 4, stream_id) + _U32.pack(credit)


def frame_with_code(kind: int, stream_id: int, code: int, text: str, cause: str = "") -> bytes:
    """Return a REFUSE, RESET or GOAWAY frame; the text is truncated to fit."""
    suffix = b"\0" + cause.encode() if cause else b""
    reason = text.encode().replace(b"\0", b"?")  # the text may quote an application, which must not set the cause
    payload = bytes((code,)) + reason[: MAX_CONTROL_BYTES - 1 - len(suffix)] + suffix
    return frame(kind, stream_id, payload)


def decode_window(payload: bytes | memoryview) -> int:
    """Return the credit in a WINDOW payload. Raises :class:`MuxError`."""
    if len(payload) != 4:
        raise MuxError(f"WINDOW payload has {len(payload)} bytes, not 4")
    credit: int = _U32.unpack(payload)[0]
    return credit


def decode_code_and_reason(payload: bytes | memoryview) -> tuple[int, str]:
    """Return code and text of a REFUSE, RESET or GOAWAY payload. Raises :class:`MuxError`."""
    if not payload:
        raise MuxError("REFUSE, RESET or GOAWAY without a code")
    return payload[0], bytes(payload[1:]).decode("utf-8", "replace")


def split_cause(reason: str) -> tuple[str, str]:
    """Return the text and the cause in the reason of a REFUSE or RESET frame. The cause may be empty."""
    text, _, cause = reason.partition("\0")
    return text, cause[:CAUSE_CHARS_MAX]


class FrameParser:
    """Splits a byte stream into frames, however it is chunked. It buffers less than one control frame."""

    __slots__ = ("_data_left", "_data_stream", "_tail")

    def __init__(self) -> None:
        self._tail = b""
        self._data_left = 0
        self._data_stream = 0

    @property
    def between_frames(self) -> bool:
        """Whether the next byte begins a frame."""
        return not self._data_left and not self._tail

    def feed(self, data: bytes, position: int = 0) -> list[Frame]:
        """Return the frames (and pieces of DATA) that ``data`` completes, starting at ``position``.

        ``position`` must be 0 unless :attr:`between_frames` is true. Raises :class:`MuxError`.
        """
        if self._tail:
            data = self._tail + data
            self._tail = b""
        frames: list[Frame] = []
        append = frames.append
        end = len(data)
        if self._data_left:
            position = min(self._data_left, end)
            self._data_left -= position
            append((DATA, self._data_stream, piece(data, 0, position)))
        while end - position >= HEADER_BYTES:
            word, stream_id = _unpack_header(data, position)
            kind, length = word >> 24, word & 0xFFFFFF
            start = position + HEADER_BYTES
            stop = start + length
            if kind == DATA:
                if not length:
                    raise MuxError("DATA frame without data")
                if stop > end:
                    self._data_left = stop - end
                    self._data_stream = stream_id
                    if end > start:
                        append((DATA, stream_id, piece(data, start, end)))
                    return frames
                append((DATA, stream_id, data[start:stop] if length < COPY_BYTES else memoryview(data)[start:stop]))
            else:
                if kind not in _NAMES:
                    raise MuxError(f"unknown frame kind {kind}")
                if length > MAX_CONTROL_BYTES:
                    raise MuxError(f"{_NAMES[kind]} frame of {length} bytes, at most {MAX_CONTROL_BYTES} are allowed")
                if (kind in _ON_SESSION) != (stream_id == 0):
                    raise MuxError(f"{_NAMES[kind]} frame on stream {stream_id}")
                if stop > end:
                    break
                append((kind, stream_id, data[start:stop]))
            position = stop
        if position < end:
            self._tail = data[position:]
        return frames


def piece(data: bytes, start: int, stop: int) -> bytes | memoryview:
    """Return a slice of ``data``, without copying it if it is long."""
    if stop - start < COPY_BYTES:
        return data[start:stop]
    return memoryview(data)[start:stop]
