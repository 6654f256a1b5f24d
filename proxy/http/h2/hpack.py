"""Header compression (RFC 7541): encoder and decoder with their tables.

The ``hpack`` package is not used: it takes 0.1 ms for the header blocks of one call.

Fields are checked when they are decoded as literals (:mod:`proxy.http.h2.fields`), so table entries are known to be
valid. Once an invalid field has been seen, fields from the table are checked too.

``tests/property/test_http2_hpack.py`` compares this module with the package.
"""

from typing import Any, Final

from h2.errors import ErrorCodes
from librt.strings import BytesWriter
from mypy_extensions import i64, u8

from proxy.http.h2.errors import StreamError, compression_error, malformed
from proxy.http.h2.fields import (
    FIELD_BYTES,
    FieldList,
    Pair,
    is_grpc,
    is_never_indexed,
    name_error,
    never_indexed,
    pairs,
    value_error,
)
from proxy.http.h2.hpack_tables import STATIC_TABLE
from proxy.http.h2.huffman import huffman_decode

TABLE_BYTES: Final = 4096
"""Size limit of both dynamic tables, which is HTTP/2's initial value (RFC 9113, section 6.5.2).

We never advertise more, and never use more even if the peer allows it.
"""
_STATIC_COUNT: Final = 61
SHARED_BLOCKS_MAX: Final = 32
"""Maximum entries in a gRPC connection's caches of decoded and encoded header blocks."""
SHARED_BLOCK_BYTES_MAX: Final = 1024
SHARED_LIST_BYTES_MAX: Final = 4096
_INTEGER_OCTETS_MAX: Final = 5
"""Octets after an integer's prefix: enough for 32 bits."""
_EVICTED: Final[Pair] = (b"", b"")


class Decoder:
    """Decoder of the peer's header blocks. After a failure no further block can be decoded."""

    def __init__(self, list_bytes_max: int) -> None:
        """``list_bytes_max``: size limit of one field list, as RFC 9113 (section 6.5.2) defines it."""
        self._list_bytes_max = list_bytes_max
        self._entries: list[Pair] = []
        """The dynamic table, its newest entry last."""
        self._first = 0
        """Index of the oldest entry; those before it were evicted."""
        self._size = 0
        self._size_max = TABLE_BYTES
        self.problem = ""
        """What is wrong with the last field list: an invalid field, or its size."""
        self._too_long = False
        """Whether the last field list exceeded its size limit."""
        self._may_hold_invalid = False
        """Whether the table may hold invalid fields."""
        self._block = b""
        self._at: i64 = 0
        self._version = 0
        """Counts the changes of the table."""
        self._uses_table = False
        """Whether the last block refers to the dynamic table."""
        self._list_bytes = 0
        """The size of the last field list."""
        self._inserted: list[Pair] = []
        """Fields that the last block added to the table."""
        self._lists: dict[bytes, FieldList] = {}
        """Field lists of recent gRPC blocks."""

    @property
    def table(self) -> list[Pair]:
        """The dynamic table, its newest entry first."""
        return self._entries[: self._first - 1 if self._first else None : -1]

    def read(self, block: bytes) -> FieldList:
        """Return the field list of a complete header block. Raises :class:`Http2Error`.

        gRPC calls on a connection mostly repeat the same headers. Identical blocks therefore share one cached list,
        unless they refer to the dynamic table and the table has changed.
        """
        cached = self._lists.get(block) if self._lists else None
        if cached is not None and (cached.table_version < 0 or cached.table_version == self._version):
            if cached.inserted is not None:
                for field in cached.inserted:
                    self._add(field)
            return cached
        version = self._version
        fields = self.decode(block)
        message = FieldList(fields, self._list_bytes)
        if self.problem:
            message.error = self._error()
        elif (not self._uses_table or version == self._version) and _belongs_to_grpc(fields):
            self._cache(block, message)
        return message

    def _cache(self, block: bytes, message: FieldList) -> None:
        """Remember the field list of the last block, unless it is large."""
        if len(block) > SHARED_BLOCK_BYTES_MAX or message.size > SHARED_LIST_BYTES_MAX:
            return
        message.is_shared = True
        if self._uses_table:
            message.table_version = self._version
        elif self._inserted:
            message.inserted = self._inserted
        if len(self._lists) >= SHARED_BLOCKS_MAX:
            self._lists.clear()
        self._lists[block] = message

    def decode(self, block: bytes) -> list[Pair]:
        """Return the fields of a complete header block. Raises :class:`Http2Error`.

        Call :meth:`check` before using the fields.
        """
        self.problem = ""
        self._too_long = False
        self._uses_table = False
        if self._inserted:
            self._inserted = []
        self._block = block
        self._at = 0
        end: i64 = len(block)
        fields: list[Pair] = []
        size = 0
        while self._at < end:
            octet: i64 = block[self._at]
            if octet & 0x80:
                field = self._entry(self._integer(0x7F))
            elif octet & 0x40:
                field = self._literal(0x3F)
                self._add(field)
                self._inserted.append(field)
            elif octet & 0x20:
                if size:
                    raise compression_error("a dynamic table size update after a header field")
                self._resize(self._integer(0x1F))
                continue
            else:
                field = self._literal(0x0F)
                if octet & 0x10:
                    field = never_indexed(field[0], field[1])
            size += _size_of(field)
            if size <= self._list_bytes_max:
                fields.append(field)
            elif fields:
                # The list is dropped, but decoding continues to keep the table in sync (RFC 9113, section 10.5.1).
                fields.clear()
        self._block = b""
        self._list_bytes = size
        if size > self._list_bytes_max:
            self.problem = f"a header list of more than {self._list_bytes_max} bytes"
            self._too_long = True
        elif self._may_hold_invalid:
            fields = [_with_encoded_spaces(field) for field in fields]
            self.problem = _first_error(fields)
        return fields

    def check(self) -> None:
        """Raise :class:`StreamError` when the last field list may not be used."""
        if self.problem:
            raise self._error()

    def _error(self) -> StreamError:
        if self._too_long:
            return StreamError(ErrorCodes.ENHANCE_YOUR_CALM, self.problem)
        return malformed(self.problem)

    def _integer(self, mask: i64) -> i64:
        """Read an integer with the prefix ``mask`` (RFC 7541, section 5.1)."""
        block = self._block
        number: i64 = block[self._at] & mask
        self._at += 1
        if number < mask:
            return number
        shift: i64 = 0
        for _ in range(_INTEGER_OCTETS_MAX):
            if self._at >= len(block):
                raise compression_error("an integer is truncated")
            octet: i64 = block[self._at]
            self._at += 1
            number += (octet & 0x7F) << shift
            if octet < 0x80:
                return number
            shift += 7
        raise compression_error("an integer is too long")

    def _string(self) -> bytes:
        """Read a string (RFC 7541, section 5.2)."""
        block = self._block
        if self._at >= len(block):
            raise compression_error("a string is missing")
        is_huffman = block[self._at] & 0x80
        length = self._integer(0x7F)
        start = self._at
        end = start + length
        if end > len(block):
            raise compression_error("a string is truncated")
        self._at = end
        text = block[start:end]
        return huffman_decode(text) if is_huffman else text

    def _literal(self, mask: i64) -> Pair:
        index = self._integer(mask)
        if index:
            name = self._entry(index)[0]
        else:
            name = self._string()
            self._record_error(name_error(name))
        value = self._string()
        self._record_error(value_error(value))
        return (name, value)

    def _record_error(self, problem: str) -> None:
        """Remember the first problem. Decoding continues, so that both ends' tables stay in sync."""
        if problem and not self.problem:
            self.problem = problem
            self._may_hold_invalid = True

    def _entry(self, index: i64) -> Pair:
        """Return an entry of the static or the dynamic table."""
        if index <= _STATIC_COUNT:
            if index:
                return STATIC_TABLE[index - 1]
        else:
            self._uses_table = True
            at = len(self._entries) + _STATIC_COUNT - index
            if at >= self._first:
                return self._entries[at]
        raise compression_error(f"invalid header table index {index}")

    def _add(self, field: Pair) -> None:
        self._entries.append(field)
        self._size += _size_of(field)
        self._version += 1
        self._shrink()

    def _resize(self, size: int) -> None:
        if size > TABLE_BYTES:
            raise compression_error("the dynamic table size exceeds the advertised limit")
        self._uses_table = True
        self._version += 1
        self._size_max = size
        self._shrink()

    def _shrink(self) -> None:
        """Evict entries until the table fits; an entry larger than the table empties it (section 4.4)."""
        entries = self._entries
        while self._size > self._size_max:
            self._size -= _size_of(entries[self._first])
            entries[self._first] = _EVICTED
            self._first += 1
        if self._first > 128:
            del entries[: self._first]
            self._first = 0


def _size_of(field: Pair) -> int:
    return len(field[0]) + len(field[1]) + FIELD_BYTES


def _belongs_to_grpc(fields: list[Pair]) -> bool:
    """Whether these are the headers or trailers of a gRPC message."""
    return any(field[0] == b"grpc-status" or (field[0] == b"content-type" and is_grpc(field[1])) for field in fields)


def _with_encoded_spaces(field: Pair) -> Pair:
    """gRPC servers send an error's text with a space at either end, which HTTP/2 forbids. Clients decode ``%20``."""
    if field[0] == b"grpc-message" and value_error(field[1]):
        return (field[0], field[1].replace(b" ", b"%20"))
    return field


def _first_error(fields: list[Pair]) -> str:
    """Return what is wrong with the first invalid field; empty if all are valid."""
    for field in fields:
        problem = name_error(field[0]) or value_error(field[1])
        if problem:
            return problem
    return ""


_STATIC_FIELDS: Final[dict[Pair, int]] = {}
_STATIC_NAMES: Final[dict[bytes, int]] = {}
for _field in STATIC_TABLE:
    _STATIC_FIELDS[_field] = len(_STATIC_FIELDS) + 1
    _STATIC_NAMES.setdefault(_field[0], len(_STATIC_FIELDS))
_SENSITIVE: Final = frozenset((b"authorization", b"proxy-authorization"))
_SENSITIVE_COOKIE_BYTES: Final = 20
"""Shorter cookies are never indexed, because their value could be guessed from the compressed size."""
_SENT_ONCE_MAX: Final = 64


class Encoder:
    """Encoder of header blocks.

    A field enters the table when it is sent for the second time; otherwise deadlines and trace contexts, which differ
    from call to call, would evict the fields that repeat. Strings are not Huffman-coded: that would shrink an already
    small block by a third, and cost more CPU than everything else here.
    """

    def __init__(self) -> None:
        self._fields: dict[Pair, int] = {}
        """The insertion number of each field in the table."""
        self._names: dict[bytes, int] = {}
        """Insertion number of the newest field with each name."""
        self._order: list[Pair] = []
        """The table, its newest entry last."""
        self._first = 0
        """Index of the oldest entry; those before it were evicted."""
        self._dropped = 0
        """The number of evicted entries that were also deleted from ``_order``."""
        self._size = 0
        self._size_max = TABLE_BYTES
        self._smallest_size = TABLE_BYTES
        """The smallest size limit since the last block."""
        self._resized = False
        self._sent_once: dict[Pair, bool] = {}
        """Fields sent recently that are in no table."""
        self._blocks: dict[FieldList, bytes] = {}
        """Cached header blocks of recent field lists, valid until the table changes."""
        self._is_repeatable = False
        """Whether encoding the last field list again would give the same block."""

    def set_table_size(self, size: int) -> None:
        """Apply the peer's limit of the table's size, in bytes."""
        size = min(size, TABLE_BYTES)
        if size != self._size_max or size < self._smallest_size:
            self._size_max = size
            self._smallest_size = min(self._smallest_size, size)
            self._resized = True
            self._blocks.clear()
            self._shrink()

    def encode_list(self, message: FieldList) -> bytes:
        """Return the header block of a field list."""
        if not message.is_shared or self._resized:
            return self.encode(message.fields)
        cached = self._blocks.get(message)
        if cached is not None:
            return cached
        self._is_repeatable = True
        block = self.encode(message.fields)
        if self._is_repeatable and len(block) <= SHARED_BLOCK_BYTES_MAX:
            if len(self._blocks) >= SHARED_BLOCKS_MAX:
                self._blocks.clear()
            self._blocks[message] = block
        return block

    def encode(self, fields: list[Any]) -> bytes:
        """Return the header block of a field list."""
        out = BytesWriter()
        if self._resized:
            self._announce_size(out)
        for field in pairs(fields):
            insertion_number = self._fields.get(field, -1)
            index = self._index(insertion_number) if insertion_number >= 0 else _STATIC_FIELDS.get(field, 0)
            never_index = is_never_indexed(field)
            if index and not never_index:
                _write_integer(out, index, 0x7F, 0x80)
            else:
                self._write_literal(out, field, never_index)
        return out.getvalue()

    def _write_literal(self, out: BytesWriter, field: Pair, never_index: bool) -> None:
        name, value = field[0], field[1]
        never_index = (
            never_index or name in _SENSITIVE or (name == b"cookie" and len(value) < _SENSITIVE_COOKIE_BYTES)
        )
        index = _STATIC_NAMES.get(name, 0)
        if index == 0:
            insertion_number = self._names.get(name, -1)
            if insertion_number >= 0:
                index = self._index(insertion_number)
        if never_index:
            _write_integer(out, index, 0x0F, 0x10)
        elif len(name) + len(value) + FIELD_BYTES > self._size_max // 4:
            _write_integer(out, index, 0x0F, 0x00)  # too large for the table and for the recent fields
        elif field in self._sent_once:
            _write_integer(out, index, 0x3F, 0x40)
            del self._sent_once[field]
            self._add((name, value))
        else:
            _write_integer(out, index, 0x0F, 0x00)
            if len(self._sent_once) >= _SENT_ONCE_MAX:
                self._sent_once.clear()
            self._sent_once[field] = True
            self._is_repeatable = False
        if index == 0:
            _write_integer(out, len(name), 0x7F, 0x00)
            out.write(name)
        _write_integer(out, len(value), 0x7F, 0x00)
        out.write(value)

    def _index(self, insertion_number: int) -> int:
        return _STATIC_COUNT + self._dropped + len(self._order) - insertion_number

    def _add(self, field: Pair) -> None:
        insertion_number = self._dropped + len(self._order)
        self._is_repeatable = False
        if self._blocks:
            self._blocks.clear()
        self._order.append(field)
        self._fields[field] = insertion_number
        self._names[field[0]] = insertion_number
        self._size += _size_of(field)
        self._shrink()

    def _shrink(self) -> None:
        while self._size > self._size_max:
            field = self._order[self._first]
            name = field[0]
            insertion_number = self._dropped + self._first
            self._order[self._first] = _EVICTED
            self._first += 1
            self._size -= _size_of(field)
            if self._fields.get(field, -1) == insertion_number:
                del self._fields[field]
            if self._names.get(name, -1) == insertion_number:
                del self._names[name]
        if self._first > 128:
            del self._order[: self._first]
            self._dropped += self._first
            self._first = 0

    def _announce_size(self, out: BytesWriter) -> None:
        """Announce the smallest table size since the last block, then the new size (RFC 7541, section 4.2)."""
        if self._smallest_size < self._size_max:
            _write_integer(out, self._smallest_size, 0x1F, 0x20)
        _write_integer(out, self._size_max, 0x1F, 0x20)
        self._smallest_size = self._size_max
        self._resized = False


def _write_integer(out: BytesWriter, number: i64, mask: i64, flags: i64) -> None:
    """Append an integer with the prefix ``mask``; ``flags`` are the other bits of its first octet."""
    if number < mask:
        out.append(u8(flags | number))
        return
    out.append(u8(flags | mask))
    number -= mask
    while number >= 0x80:
        out.append(u8((number & 0x7F) | 0x80))
        number >>= 7
    out.append(u8(number))
