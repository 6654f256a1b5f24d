"""Allocation-free helpers for scanning the bytes of an HTTP/1.1 head.

With ``i64`` offsets mypyc compiles these loops to plain machine code. They then take less time for a whole header
line than one call of ``bytes.find`` or of a regular expression.
"""

from types import FunctionType
from typing import Final

from librt.strings import read_i64_le
from mypy_extensions import i64

CR: Final = 0x0D
LF: Final = 0x0A
TAB: Final = 0x09
SPACE: Final = 0x20
COLON: Final = 0x3A
LOWER: Final = bytes(range(256)).lower()
"""A ``bytes.translate`` table that converts to lower case."""
FOLD: Final = LOWER.replace(b"_", b"-").replace(b".", b"-")
"""A ``bytes.translate`` table that converts to lower case and replaces ``_`` and ``.`` with ``-``."""
ALPHANUMERIC: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"

_EACH_01: Final = 0x0101010101010101
_EACH_20: Final = 0x2020202020202020


def octet_set(members: bytes) -> bytes:
    """Return a table for :func:`span_end`: 1 at each member's index, 0 elsewhere."""
    return bytes([octet in members for octet in range(256)])


INTERPRETED: Final = isinstance(octet_set, FunctionType)
"""Whether this module runs as plain Python, where loops over bytes are far slower than any library."""


def span_end(data: bytes, at: i64, members: bytes) -> i64:
    """Skip the bytes at ``at`` that are in ``members`` (an :func:`octet_set`); return the offset after them."""
    size: i64 = len(data)
    while at < size:
        octet: i64 = data[at]
        if not members[octet]:
            break
        at += 1
    return at


def printable_end(data: bytes, at: i64) -> i64:
    """Skip the bytes at ``at`` that are in the range 0x20 to 0x7E; return the offset after them."""
    size: i64 = len(data)
    while at + 8 <= size:
        # Eight bytes at a time. The first byte outside the range gets its top bit set by subtracting 0x20 or by
        # adding 1. Bytes inside the range do not, and they pass no carry on.
        word = read_i64_le(data, at)
        out_of_range = ((word - _EACH_20) | (word + _EACH_01)) >> 7 & _EACH_01
        if out_of_range:
            before = (out_of_range - 1) & ~out_of_range & _EACH_01  # 1 in each byte before the first such byte
            return at + (before * _EACH_01 >> 56 & 0xFF)  # the product's top byte is their sum
        at += 8
    while at < size:
        octet: i64 = data[at]
        if octet < 0x20 or octet > 0x7E:
            break
        at += 1
    return at


def line_end(data: bytes, at: i64) -> i64:
    """Return the offset of the first CR at or after ``at``, or ``len(data)`` if there is none."""
    size: i64 = len(data)
    if INTERPRETED:
        at = data.find(CR, at)
        return at if at >= 0 else size
    at = printable_end(data, at)
    while at < size and data[at] != CR:
        at = printable_end(data, at + 1)
    return at


def has_at(data: bytes, at: i64, text: bytes) -> bool:
    """Whether ``data`` continues with ``text`` at the offset."""
    size: i64 = len(text)
    if at + size > len(data):
        return False
    index: i64 = 0
    while index < size and data[at + index] == text[index]:
        index += 1
    return index == size


def has_translated_at(data: bytes, at: i64, text: bytes, table: bytes) -> bool:
    """Whether ``data``, translated by ``table``, continues with ``text`` at the offset."""
    size: i64 = len(text)
    if at + size > len(data):
        return False
    index: i64 = 0
    while index < size:
        octet: i64 = data[at + index]
        if table[octet] != text[index]:
            return False
        index += 1
    return True
