"""A table that keeps its rows only in blocks, so that a range of any size can be removed in one short step.

Snapshots and digests never see the removed blocks, which are freed later. The price is a binary search for each
lookup of a key.
"""

from collections.abc import Iterator, Mapping
from typing import Any, cast, override

from raftstate.state.ordered_rows import Block, OrderedRows
from raftstate.state.table import Table, TableCursor, UndoLog


class OrderedTable[R](Table[str, R]):
    """Rows in key order. ``rows`` is a read-only view of ``order``."""

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.order: OrderedRows[str, R] = OrderedRows()
        self.rows = cast("dict[str, R]", _RowsByKey(self.order))

    def index_of(self, row: R) -> int:
        """Return the log index of a row's last change."""
        raise NotImplementedError

    @override
    def put(self, key: str, row: R) -> None:
        old = self.order.put(key, row, self.index_of(row))
        self._undo_log.append((self, key, old))
        self.reindex(key, old, row)

    @override
    def remove(self, key: str) -> R | None:
        old = self.order.get(key)
        if old is not None:
            self.order.remove(key)
            self._undo_log.append((self, key, old))
            self.reindex(key, old, None)
        return old

    @override
    def cursor(self) -> TableCursor[str, R]:
        return _BlockCursor(self)


class _RowsByKey[R](Mapping[str, R]):
    def __init__(self, order: OrderedRows[str, R]) -> None:
        self._order = order

    @override
    def get(self, key: str, default: Any = None) -> Any:
        row = self._order.get(key)
        return default if row is None else row

    @override
    def __getitem__(self, key: str) -> R:
        row = self._order.get(key)
        if row is None:
            raise KeyError(key)
        return row

    @override
    def __contains__(self, key: Any) -> bool:
        return self._order.get(key) is not None

    @override
    def __iter__(self) -> Iterator[str]:
        return iter(self._order)

    @override
    def __len__(self) -> int:
        return self._order.count


class _BlockCursor[R](TableCursor[str, R]):
    def __init__(self, table: OrderedTable[R]) -> None:
        super().__init__(table)
        self._unread = table.order.between()[::-1]

    @override
    def __iter__(self) -> Iterator[tuple[str, R]]:
        while self._unread:
            block = self._unread.pop()
            yield from zip(block.keys, block.rows, strict=True)

    @override
    def close(self) -> None:
        self._unread.clear()


class RemovedRanges[R](Table[object, list[Block[str, R]]]):
    """The blocks that were cut out of an `OrderedTable`, until their memory is reclaimed.

    It is not part of the replicated state. It is a table so that the undo log has each cut, and can revert it.
    """

    name, row_type = "removed-ranges", Any

    def __init__(self, undo_log: UndoLog, order: OrderedRows[str, R]) -> None:
        super().__init__(undo_log)
        self._order = order

    def cut(self, start: str, end: str | None) -> None:
        """Remove a range from the ordered table. Its rows must not be in any secondary index."""
        if blocks := self._order.cut(start, end):
            self.put(object(), blocks)

    @override
    def reindex(self, key: object, old: list[Block[str, R]] | None, new: list[Block[str, R]] | None) -> None:
        if old is not None:
            self._order.paste(old)

    def reclaim(self) -> bool:
        """Free one block, between two commands; return False if there was none."""
        if not self.rows:
            return False
        key, blocks = self.rows.popitem()
        blocks.pop()
        if blocks:
            self.rows[key] = blocks
        return True
