"""DNS queries that dnslib would take long to parse."""

import struct

_A_IN = struct.pack("!HH", 1, 1)


def _query(count: int, questions: bytes) -> bytes:
    return struct.pack("!6H", 1, 0x100, count, 0, 0, 0) + questions


def _pointer(offset: int) -> bytes:
    return struct.pack("!H", 0xC000 | offset)


def _chained(count: int) -> bytes:
    """Each name continues with the one before it."""
    later = (b"\1a" + _pointer(12 + 8 * number) + _A_IN for number in range(count - 1))
    return _query(count, b"\2ab\0" + _A_IN + b"".join(later))


COSTLY_QUERIES = {
    "chained names": _chained(2000),
    "chained names in 4 KB": _chained(500),
    "one endless name": _query(1, b"\1a" * 8000 + b"\0" + _A_IN),
}
