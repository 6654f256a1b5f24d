"""HTTP/2 frames: their constants, encoding and common checks (RFC 9113, sections 4 and 6)."""

import struct
from typing import Final

from h2.errors import ErrorCodes
from librt.strings import BytesWriter, write_i32_be
from mypy_extensions import i32, i64, u8

from proxy.http.h2.errors import Http2Error

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
STREAM_ID_MAX: Final = (1 << 31) - 1
FRAME_BYTES_MAX: Final = 16 * 1024
"""Longest payload that we accept, which is the smallest limit allowed (section 4.2)."""

# Frame types.
DATA: Final = 0
HEADERS: Final = 1
PRIORITY: Final = 2
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

# Frame flags.
END_STREAM: Final = 0x01
ACK: Final = 0x01
END_HEADERS: Final = 0x04
PADDED: Final = 0x08
PRIORITIZED: Final = 0x20

# Identifiers of settings (section 6.5.2).
TABLE_SIZE: Final = 1
ENABLE_PUSH: Final = 2
STREAMS_MAX: Final = 3
INITIAL_WINDOW: Final = 4
FRAME_SIZE: Final = 5
LIST_SIZE: Final = 6
CONNECT_PROTOCOL: Final = 8
FRAME_SIZE_MAX: Final = (1 << 24) - 1
"""The largest valid value of SETTINGS_MAX_FRAME_SIZE."""

_pack_setting: Final = struct.Struct(">HL").pack
_pack_u32: Final = struct.Struct(">L").pack
_pack_two_u32: Final = struct.Struct(">LL").pack


def frame_header(kind: i64, flags: i64, stream_id: i64, size: i64) -> bytes:
    """Return the header of a frame with ``size`` bytes of payload (section 4.1)."""
    out = BytesWriter()
    out.append(u8(size >> 16))
    out.append(u8(size >> 8 & 0xFF))
    out.append(u8(size & 0xFF))
    out.append(u8(kind))
    out.append(u8(flags))
    write_i32_be(out, i32(stream_id))
    return out.getvalue()


def frame(kind: int, flags: int, stream_id: int, payload: bytes) -> bytes:
    """Return a frame (section 4.1)."""
    return (len(payload) << 48 | kind << 40 | flags << 32 | stream_id).to_bytes(9, "big") + payload


def goaway(last_stream_id: int, code: int) -> bytes:
    """Return a GOAWAY frame with the last processed stream and an error code."""
    encoded: bytes = _pack_two_u32(last_stream_id, code)
    return frame(GOAWAY, 0, 0, encoded)


def setting(code: int, value: int) -> bytes:
    """Encode one setting of a SETTINGS frame (section 6.5.1)."""
    encoded: bytes = _pack_setting(code, value)
    return encoded


def uint32(value: int) -> bytes:
    """Encode a 32-bit error code or window increment."""
    encoded: bytes = _pack_u32(value)
    return encoded


def uint32_at(data: bytes, at: int) -> int:
    """Return the unsigned 32-bit number at an offset."""
    return (data[at] << 24) | (data[at + 1] << 16) | (data[at + 2] << 8) | data[at + 3]


def without_padding(payload: bytes) -> bytes:
    """Return the content of a padded frame (section 6.1). Raises :class:`Http2Error`."""
    size = len(payload)
    if not size:
        raise frame_size_error("a padded frame without a padding length")
    padding = payload[0]
    if padding >= size:
        raise protocol_error("the padding is longer than the frame")
    return payload[1 : size - padding]


def check_dependency(stream_id: int, payload: bytes) -> None:
    """Raise :class:`Http2Error` when a stream depends on itself (RFC 7540, section 5.3.1).

    Priorities are otherwise ignored (RFC 9113, section 5.3.2).
    """
    if uint32_at(payload, 0) & STREAM_ID_MAX == stream_id:
        raise protocol_error("a stream that depends on itself")


def protocol_error(text: str) -> Http2Error:
    """Return a connection error of type PROTOCOL_ERROR."""
    return Http2Error(ErrorCodes.PROTOCOL_ERROR, text)


def frame_size_error(text: str) -> Http2Error:
    """Return a connection error for a frame of an invalid size (section 4.2)."""
    return Http2Error(ErrorCodes.FRAME_SIZE_ERROR, text)
