"""An index of rows in key order, of which a reader can keep a range while the table changes.

The rows are stored in blocks. A reader takes whole blocks, and the next write to such a block copies it first.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

BLOCK_ROWS_MAX = 512
_LAST_CHARACTER = "\U0010ffff"


class Block[K: (str, tuple[str, str]), R]:
    """Consecutive rows with their keys, and the log index of each one's last change. Never empty."""

    __slots__ = ("indexes", "keys", "newest", "rows")

    def __init__(self, keys: list[K], rows: list[R], indexes: list[int]) -> None:
        self.keys: list[K] = keys
        self.rows = rows
        self.indexes = indexes
        self.newest = -1
        """The highest of ``indexes`` once a reader has the block, which is immutable from then on."""

    def part(self, start: int, end: int | None = None) -> Block[K, R]:
        """Return a copy of some of its rows."""
        return Block(self.keys[start:end], self.rows[start:end], self.indexes[start:end])


class OrderedRows[K: (str, tuple[str, str]), R]:
    """The blocks of one table. Iterating yields the keys; the table must not change meanwhile."""

    def __init__(self) -> None:
        self._blocks: list[Block[K, R]] = []
        self._last_keys: list[K] = []
        self.count = 0

    def __iter__(self) -> Iterator[K]:
        return chain.from_iterable(block.keys for block in self._blocks)

    def get(self, key: K) -> R | None:
        """Return a row, or None."""
        number = bisect_left(self._last_keys, key)
        if number == len(self._blocks):
            return None
        block = self._blocks[number]
        at = bisect_left(block.keys, key)
        return block.rows[at] if block.keys[at] == key else None

    def put(self, key: K, row: R, index: int) -> R | None:
        """Insert a row, or replace one and return it."""
        if not self._blocks:
            self.paste([Block([key], [row], [index])])
            return None
        number = bisect_left(self._last_keys, key)
        if number == len(self._blocks):
            number -= 1
            self._last_keys[number] = key
        block = self._writable(number)
        at = bisect_left(block.keys, key)
        if at < len(block.keys) and block.keys[at] == key:
            old = block.rows[at]
            block.rows[at] = row
            block.indexes[at] = index
            return old
        self.count += 1
        block.keys.insert(at, key)
        block.rows.insert(at, row)
        block.indexes.insert(at, index)
        if len(block.keys) > BLOCK_ROWS_MAX:
            self._split(block.keys[len(block.keys) // 2])
        return None

    def remove(self, key: K) -> None:
        """Remove a row that exists."""
        number = bisect_left(self._last_keys, key)
        block = self._writable(number)
        at = bisect_left(block.keys, key)
        del block.keys[at], block.rows[at], block.indexes[at]
        self.count -= 1
        if block.keys:
            self._last_keys[number] = block.keys[-1]
        else:
            del self._blocks[number], self._last_keys[number]

    def cut(self, start: K, end: K | None) -> list[Block[K, R]]:
        """Remove and return the rows from ``start`` up to but excluding ``end``, without visiting them."""
        first = self._split(start)
        last = len(self._blocks) if end is None else self._split(end)
        blocks = self._blocks[first:last]
        del self._blocks[first:last], self._last_keys[first:last]
        self.count -= sum(len(block.keys) for block in blocks)
        return blocks

    def paste(self, blocks: list[Block[K, R]]) -> None:
        """Insert consecutive blocks into a range that has no rows."""
        number = self._split(blocks[0].keys[0])
        self._blocks[number:number] = blocks
        self._last_keys[number:number] = [block.keys[-1] for block in blocks]
        self.count += sum(len(block.keys) for block in blocks)

    def _split(self, key: K) -> int:
        """Make a block start with the first row at or after ``key``, and return its number."""
        number = bisect_left(self._last_keys, key)
        if number == len(self._blocks):
            return number
        block = self._blocks[number]
        at = bisect_left(block.keys, key)
        if at == 0:
            return number
        self._blocks[number : number + 1] = block.part(0, at), block.part(at)
        self._last_keys.insert(number, block.keys[at - 1])
        return number + 1

    def _writable(self, number: int) -> Block[K, R]:
        if self._blocks[number].newest >= 0:
            self._blocks[number] = self._blocks[number].part(0)
        return self._blocks[number]

    def between(self, start: K | None = None, end: K | None = None) -> list[Block[K, R]]:
        """Return the rows from ``start`` up to but excluding ``end``. Later changes do not affect them."""
        first = 0 if start is None else bisect_left(self._last_keys, start)
        last = len(self._blocks) if end is None else bisect_left(self._last_keys, end)
        blocks = self._blocks[first : last + 1]
        for edge in {0, len(blocks) - 1} if blocks else ():
            keys = blocks[edge].keys
            low = 0 if start is None else bisect_left(keys, start)
            high = None if end is None else bisect_left(keys, end)
            blocks[edge] = blocks[edge].part(low, high)
        blocks = [block for block in blocks if block.keys]
        for block in blocks:
            if block.newest < 0:
                block.newest = max(block.indexes)
        return blocks

    def keys_from(self, start: K) -> Iterator[K]:
        """Yield the keys from ``start`` on. The table must not change meanwhile."""
        for block in islice(self._blocks, bisect_left(self._last_keys, start), None):
            yield from block.keys[bisect_left(block.keys, start) :]

    def with_prefix(self: OrderedRows[str, Any], prefix: str) -> Iterator[str]:
        """Yield the keys that begin with ``prefix``."""
        return chain.from_iterable(block.keys for block in self.between(prefix, prefix_end(prefix)))


def prefix_end(prefix: str) -> str | None:
    """Return the first string after all that begin with ``prefix``; None if there is none."""
    stem = prefix.rstrip(_LAST_CHARACTER)
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None
