"""Header compression (RFC 7541): encoder and decoder with their tables.

The static table and the Huffman code come from the ``hpack`` package. Its coders are not used: they take 0.1 ms for
the blocks of one call, nearly all of it for look-ups that an index or a dictionary does at once.

Fields are checked when they are decoded as literals (:mod:`proxy.http.h2.fields`), so table entries are known to be
valid. After an invalid field each one is checked, wherever it comes from.

``tests/property/test_http2_hpack.py`` compares this module with the package.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from h2.errors import ErrorCodes
from hpack.huffman_table import HUFFMAN_COMPLETE, HUFFMAN_EMIT_SYMBOL, HUFFMAN_FAIL, HUFFMAN_TABLE
from hpack.table import HeaderTable

from proxy.http.h2.errors import Http2Error, StreamError
from proxy.http.h2.fields import FieldList, is_never_indexed, malformed, name_problem, never_indexed, value_problem
from proxy.message.headers import Field

TABLE_BYTES: Final = 4096
"""Size limit of both tables: the initial size of HTTP/2 (RFC 9113, section 6.5.2). We never offer more, and use no
more than this of what the peer offers."""
ENTRY_BYTES: Final = 32
"""Overhead of an entry beside its bytes (RFC 7541, section 4.1)."""
STATIC: Final[list[Any]] = [(name, value) for name, value in HeaderTable.STATIC_TABLE]
_STATIC_COUNT: Final = 61
SHARED_BLOCKS_MAX: Final = 32
"""Header blocks whose field lists, or field lists whose header blocks, a connection remembers."""
SHARED_BLOCK_BYTES_MAX: Final = 1024
SHARED_LIST_BYTES_MAX: Final = 4096
_INTEGER_OCTETS_MAX: Final = 5
"""Octets after an integer's prefix: enough for 32 bits."""
_NEXT: Final[list[int]] = [state * 16 for state, _, _ in HUFFMAN_TABLE]
_FLAGS: Final[list[int]] = [flags for _, flags, _ in HUFFMAN_TABLE]
_SYMBOL: Final[list[int]] = [symbol for _, _, symbol in HUFFMAN_TABLE]
_FAIL: Final[int] = HUFFMAN_FAIL
_EMIT: Final[int] = HUFFMAN_EMIT_SYMBOL
_COMPLETE: Final[int] = HUFFMAN_COMPLETE


def _broken(text: str) -> Http2Error:
    return Http2Error(ErrorCodes.COMPRESSION_ERROR, f"a header block cannot be decoded: {text}")


def unhuffman(data: bytes) -> bytes:
    """Return the text of Huffman-coded data. Raises :class:`Http2Error`."""
    out = bytearray()
    node = 0
    flags = _COMPLETE
    for octet in data:
        at = node + (octet >> 4)
        flags = _FLAGS[at]
        if flags & _FAIL:
            raise _broken("no such Huffman code")
        if flags & _EMIT:
            out.append(_SYMBOL[at])
        at = _NEXT[at] + (octet & 15)
        flags = _FLAGS[at]
        if flags & _FAIL:
            raise _broken("no such Huffman code")
        if flags & _EMIT:
            out.append(_SYMBOL[at])
        node = _NEXT[at]
    if not flags & _COMPLETE:
        raise _broken("a Huffman code is incomplete")
    return bytes(out)


class Decoder:
    """Decoder of the peer's header blocks. After a failure no further block can be decoded."""

    def __init__(self, list_bytes_max: int) -> None:
        """``list_bytes_max``: size limit of one field list, as RFC 9113 (section 6.5.2) defines it."""
        self._list_bytes_max = list_bytes_max
        self._entries: list[Any] = []
        """The dynamic table, its newest entry last."""
        self._first = 0
        """Index of the oldest entry; those before it were evicted."""
        self._size = 0
        self._size_max = TABLE_BYTES
        self.problem = ""
        """What is wrong with the last field list: an invalid field, or its size."""
        self._too_long = False
        """Whether the last field list exceeded its size limit."""
        self._suspect = False
        """Whether the table may hold invalid fields."""
        self._block = b""
        self._at = 0
        self._version = 0
        """Counts the changes of the table."""
        self._uses_table = False
        """Whether the last block refers to the dynamic table."""
        self._inserted: list[Any] = []
        """Fields that the last block put into the table."""
        self._lists: dict[bytes, FieldList] = {}
        """Field lists of recent blocks."""

    @property
    def table(self) -> list[Field]:
        """The dynamic table, its newest entry first."""
        return self._entries[: self._first - 1 if self._first else None : -1]

    def read(self, block: bytes) -> FieldList:
        """Return the field list of a complete header block. Raises :class:`Http2Error`.

        Most messages of a connection have one of few heads. Equal blocks share a list, unless they refer to entries
        of the dynamic table and that has changed.
        """
        known = self._lists.get(block)
        if known is not None and (known.table_version < 0 or known.table_version == self._version):
            if known.inserted is not None:
                for field in known.inserted:
                    self._add(field)
            return known
        version = self._version
        found = FieldList(self.decode(block))
        if self.problem:
            found.error = self._error()
        elif len(block) <= SHARED_BLOCK_BYTES_MAX and found.size <= SHARED_LIST_BYTES_MAX:
            if not self._uses_table:
                found.is_shared = True
                if self._inserted:
                    found.inserted = self._inserted
            elif version == self._version:
                found.is_shared = True
                found.table_version = version
            if found.is_shared:
                if len(self._lists) >= SHARED_BLOCKS_MAX:
                    self._lists.clear()
                self._lists[block] = found
        return found

    def decode(self, block: bytes) -> list[Field]:
        """Return the fields of a complete header block; :meth:`check` tells whether they may be used. Raises
        :class:`Http2Error`."""
        self.problem = ""
        self._too_long = False
        self._uses_table = False
        self._inserted = []
        self._block = block
        self._at = 0
        end = len(block)
        fields: list[Any] = []
        size = 0
        while self._at < end:
            octet = block[self._at]
            field: Any
            if octet & 0x80:
                field = self._entry(self._integer(0x7F))
            elif octet & 0x40:
                field = self._literal(0x3F)
                self._add(field)
                self._inserted.append(field)
            elif octet & 0x20:
                if size:
                    raise _broken("a change of the table's size after a field")
                self._resize(self._integer(0x1F))
                continue
            else:
                field = self._literal(0x0F)
                if octet & 0x10:
                    field = never_indexed(field[0], field[1])
            name: bytes = field[0]
            value: bytes = field[1]
            size += len(name) + len(value) + ENTRY_BYTES
            if size <= self._list_bytes_max:
                fields.append(field)
            elif fields:
                # the expanded list is not kept, but decoding goes on for the table's sake (RFC 9113, section 10.5.1)
                fields.clear()
        self._block = b""
        if size > self._list_bytes_max:
            self.problem = f"a header list of more than {self._list_bytes_max} bytes"
            self._too_long = True
        elif self._suspect and not self.problem:
            self.problem = _problem_of(fields)
        return fields

    def check(self) -> None:
        """Raise :class:`StreamError` when the last field list may not be used."""
        if self.problem:
            raise self._error()

    def _error(self) -> StreamError:
        if self._too_long:
            return StreamError(ErrorCodes.ENHANCE_YOUR_CALM, self.problem)
        return malformed(self.problem)

    def _integer(self, mask: int) -> int:
        """Read an integer with the prefix ``mask`` (RFC 7541, section 5.1)."""
        block = self._block
        number = block[self._at] & mask
        self._at += 1
        if number < mask:
            return number
        shift = 0
        for _ in range(_INTEGER_OCTETS_MAX):
            if self._at >= len(block):
                raise _broken("an integer is cut off")
            octet = block[self._at]
            self._at += 1
            number += (octet & 0x7F) << shift
            if octet < 0x80:
                return number
            shift += 7
        raise _broken("an integer is too long")

    def _string(self) -> bytes:
        """Read a string (RFC 7541, section 5.2)."""
        block = self._block
        if self._at >= len(block):
            raise _broken("a string is missing")
        coded = block[self._at] & 0x80
        length = self._integer(0x7F)
        begin = self._at
        end = begin + length
        if end > len(block):
            raise _broken("a string is cut off")
        self._at = end
        text = block[begin:end]
        return unhuffman(text) if coded else text

    def _literal(self, mask: int) -> Any:
        index = self._integer(mask)
        if index:
            name: bytes = self._entry(index)[0]
        else:
            name = self._string()
            self._note(name_problem(name))
        value = self._string()
        self._note(value_problem(value))
        return (name, value)

    def _note(self, problem: str) -> None:
        """Remember the first problem. Decoding goes on, so that both ends' tables stay equal."""
        if problem and not self.problem:
            self.problem = problem
            self._suspect = True

    def _entry(self, index: int) -> Any:
        """Return an entry of the static or the dynamic table."""
        if index <= _STATIC_COUNT:
            if index:
                return STATIC[index - 1]
        else:
            self._uses_table = True
            at = len(self._entries) + _STATIC_COUNT - index
            if at >= self._first:
                return self._entries[at]
        raise _broken(f"no table has an entry {index}")

    def _add(self, field: Any) -> None:
        name: bytes = field[0]
        value: bytes = field[1]
        size = len(name) + len(value) + ENTRY_BYTES
        self._entries.append(field)
        self._size += size
        self._version += 1
        self._shrink()

    def _resize(self, size: int) -> None:
        if size > TABLE_BYTES:
            raise _broken("a table larger than was offered")
        self._uses_table = True
        self._version += 1
        self._size_max = size
        self._shrink()

    def _shrink(self) -> None:
        """Evict entries until the table fits; an entry larger than the table empties it (section 4.4)."""
        entries = self._entries
        while self._size > self._size_max:
            field: Any = entries[self._first]
            name: bytes = field[0]
            value: bytes = field[1]
            self._size -= len(name) + len(value) + ENTRY_BYTES
            entries[self._first] = None
            self._first += 1
        if self._first > 128:
            del entries[: self._first]
            self._first = 0


def _problem_of(fields: list[Any]) -> str:
    """Return what is wrong with the first invalid field; empty when all are valid."""
    for field in fields:
        name: bytes = field[0]
        value: bytes = field[1]
        problem = name_problem(name) or value_problem(value)
        if problem:
            return problem
    return ""


_STATIC_FIELDS: Final[dict[Any, int]] = {}
_STATIC_NAMES: Final[dict[bytes, int]] = {}
for _field in STATIC:
    _STATIC_FIELDS[_field] = len(_STATIC_FIELDS) + 1
    _STATIC_NAMES.setdefault(_field[0], len(_STATIC_FIELDS))
_SECRET: Final = frozenset((b"authorization", b"proxy-authorization"))
_SECRET_COOKIE_BYTES: Final = 20
"""The value of a shorter cookie could be guessed from its compressed size."""
_SEEN_MAX: Final = 64


class Encoder:
    """Encoder of header blocks.

    A field enters the table when it is sent for the second time; otherwise deadlines and trace contexts, which differ
    from call to call, would evict the fields that do not. Strings are not Huffman-coded: that would save a third of
    few bytes for more CPU than everything else here takes.
    """

    def __init__(self) -> None:
        self._fields: dict[Any, int] = {}
        """Fields in the table, by insertion number."""
        self._names: dict[bytes, int] = {}
        """Insertion number of the newest field with each name."""
        self._order: list[Any] = []
        """The table, its newest entry last."""
        self._first = 0
        """Index of the oldest entry; those before it were evicted."""
        self._dropped = 0
        """Entries that were removed from the list itself."""
        self._size = 0
        self._size_max = TABLE_BYTES
        self._least = TABLE_BYTES
        """The smallest size limit since the last block."""
        self._resized = False
        self._seen: dict[Any, bool] = {}
        """Fields sent recently that are in no table."""
        self._blocks: dict[FieldList, bytes] = {}
        """Header blocks of recent field lists, which hold while the table stays as it is."""
        self._is_repeatable = False
        """Whether the last block would be the same again."""

    def allow(self, size: int) -> None:
        """Apply the peer's limit of the table's size, in bytes."""
        size = min(size, TABLE_BYTES)
        if size != self._size_max or size < self._least:
            self._size_max = size
            self._least = min(self._least, size)
            self._resized = True
            self._blocks.clear()
            self._shrink()

    def encode_list(self, message: FieldList) -> bytes:
        """Return the header block of a field list."""
        if not message.is_shared or self._resized:
            return self.encode(message.fields)
        known = self._blocks.get(message)
        if known is not None:
            return known
        self._is_repeatable = True
        block = self.encode(message.fields)
        if self._is_repeatable and len(block) <= SHARED_BLOCK_BYTES_MAX:
            if len(self._blocks) >= SHARED_BLOCKS_MAX:
                self._blocks.clear()
            self._blocks[message] = block
        return block

    def encode(self, fields: Sequence[Any]) -> bytes:
        """Return the header block of a field list."""
        out = bytearray()
        if self._resized:
            self._tell_size(out)
        for field in fields:
            inserted = self._fields.get(field, -1)
            index = self._index(inserted) if inserted >= 0 else _STATIC_FIELDS.get(field, 0)
            never = type(field) is not tuple and is_never_indexed(field)
            if index and not never:
                if index < 0x7F:
                    out.append(0x80 | index)
                else:
                    _put_integer(out, index, 0x7F, 0x80)
            else:
                self._put_literal(out, field, never)
        return bytes(out)

    def _put_literal(self, out: bytearray, field: Any, never: bool) -> None:
        name: bytes = field[0]
        value: bytes = field[1]
        never = never or name in _SECRET or (name == b"cookie" and len(value) < _SECRET_COOKIE_BYTES)
        index = _STATIC_NAMES.get(name, 0)
        if index == 0:
            inserted = self._names.get(name, -1)
            if inserted >= 0:
                index = self._index(inserted)
        if never:
            _put_integer(out, index, 0x0F, 0x10)
        elif len(name) + len(value) + ENTRY_BYTES > self._size_max // 4:
            _put_integer(out, index, 0x0F, 0x00)  # too large for the table and for the recent fields
        elif field in self._seen:
            _put_integer(out, index, 0x3F, 0x40)
            del self._seen[field]
            self._add((name, value))
        else:
            _put_integer(out, index, 0x0F, 0x00)
            if len(self._seen) >= _SEEN_MAX:
                self._seen.clear()
            self._seen[field] = True
            self._is_repeatable = False
        if index == 0:
            _put_integer(out, len(name), 0x7F, 0x00)
            out += name
        _put_integer(out, len(value), 0x7F, 0x00)
        out += value

    def _index(self, inserted: int) -> int:
        return _STATIC_COUNT + self._dropped + len(self._order) - inserted

    def _add(self, field: Any) -> None:
        name: bytes = field[0]
        value: bytes = field[1]
        inserted = self._dropped + len(self._order)
        self._is_repeatable = False
        if self._blocks:
            self._blocks.clear()
        self._order.append(field)
        self._fields[field] = inserted
        self._names[name] = inserted
        self._size += len(name) + len(value) + ENTRY_BYTES
        self._shrink()

    def _shrink(self) -> None:
        while self._size > self._size_max:
            field: Any = self._order[self._first]
            name: bytes = field[0]
            value: bytes = field[1]
            inserted = self._dropped + self._first
            self._order[self._first] = None
            self._first += 1
            self._size -= len(name) + len(value) + ENTRY_BYTES
            if self._fields.get(field, -1) == inserted:
                del self._fields[field]
            if self._names.get(name, -1) == inserted:
                del self._names[name]
        if self._first > 128:
            del self._order[: self._first]
            self._dropped += self._first
            self._first = 0

    def _tell_size(self, out: bytearray) -> None:
        """Announce the new table size, and before it the smallest one in between (RFC 7541, section 4.2)."""
        if self._least < self._size_max:
            _put_integer(out, self._least, 0x1F, 0x20)
        _put_integer(out, self._size_max, 0x1F, 0x20)
        self._least = self._size_max
        self._resized = False


def _put_integer(out: bytearray, number: int, mask: int, flags: int) -> None:
    """Append an integer with the prefix ``mask``; ``flags`` are the other bits of its first octet."""
    if number < mask:
        out.append(flags | number)
        return
    out.append(flags | mask)
    number -= mask
    while number >= 0x80:
        out.append((number & 0x7F) | 0x80)
        number >>= 7
    out.append(number)
