"""A table of immutable rows, with undo for rejected commands and copy-on-write for open snapshots.

Rows change only through `put` and `remove`. Both call the subclass's `reindex`, so the same code maintains the
secondary indexes for writes, undos and snapshot restores. Invariant: the indexes equal those of a new table that was
given the same rows. `tests/property/test_state_laws.py` checks this.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Any, ClassVar, cast, override

import msgspec

type Group[K: Hashable, R] = tuple[dict[Any, dict[K, R]], Any]
UndoLog = list[tuple["Table[Any, Any]", Any, Any]]
"""What the running command replaced: (table, key, row before or None), oldest first."""


class Table[K: Hashable, R]:
    """Rows by key. Read ``rows`` freely, but change it only through `put` and `remove`. Each table is a subclass."""

    name: ClassVar[str]
    """The table's name in snapshots."""
    row_type: ClassVar[Any]
    """The type of a row in a snapshot."""
    keyed_by: ClassVar[str] = "id"
    """The space-separated fields that form a row's key. If empty, the table has a single row, whose key is ""."""
    since_level: ClassVar[int] = 0
    """The feature level that introduced the table."""

    key_of: Callable[[R], K]
    """Returns the key of a row."""

    @override
    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        fields = cls.keyed_by.split()
        cls.key_of = cast(Any, staticmethod(attrgetter(*fields) if fields else lambda row: ""))

    def __init__(self, undo_log: UndoLog) -> None:
        """``undo_log`` is shared by the tables of a store."""
        self.rows: dict[K, R] = {}
        self._undo_log = undo_log
        self._cursors: list[TableCursor[K, R]] = []
        self._decoder = msgspec.msgpack.Decoder(self.row_type)

    def put(self, key: K, row: R) -> None:
        """Insert or replace a row."""
        old = self.rows.get(key)
        if self._cursors:
            self._preserve(key, old)
        self._undo_log.append((self, key, old))
        self.rows[key] = row
        self.reindex(key, old, row)

    def remove(self, key: K) -> R | None:
        """Remove a row and return it, or None if there is none."""
        old = self.rows.get(key)
        if old is None:
            return None
        if self._cursors:
            self._preserve(key, old)
        self._undo_log.append((self, key, old))
        del self.rows[key]
        self.reindex(key, old, None)
        return old

    def groups(self, row: R) -> Iterable[Group[K, R]]:
        """Return the secondary indexes that contain a row, each paired with the row's group key in that index.

        If the group key is empty ("" or 0), the row is omitted from that index.
        """
        return ()

    def reindex(self, key: K, old: R | None, new: R | None) -> None:
        """Update the secondary indexes. Called after each change."""
        if old is not None:
            for index, group in self.groups(old):
                if group:
                    group_remove(index, group, key)
        if new is not None:
            for index, group in self.groups(new):
                if group in index:
                    index[group][key] = new
                elif group:
                    index[group] = {key: new}

    def pack(self, key: K, row: R) -> Any:
        """Return the form of a row in a snapshot."""
        return row

    def digest_input(self, key: K, row: R) -> Any:
        """Return the content of a row that all servers must agree on."""
        return self.pack(key, row)

    def unpack(self, data: bytes) -> tuple[K, R]:
        """Parse one packed row. Raises msgspec.ValidationError."""
        row = self._decoder.decode(data)
        return self.key_of(row), row

    def cursor(self) -> TableCursor[K, R]:
        """Open a cursor over the current rows; release it with `TableCursor.close`."""
        cursor = TableCursor(self)
        self._cursors.append(cursor)
        return cursor

    def drop_cursor(self, cursor: TableCursor[K, R]) -> None:
        """Stop tracking changes for a cursor."""
        if cursor in self._cursors:
            self._cursors.remove(cursor)

    def _preserve(self, key: K, old: R | None) -> None:
        for cursor in self._cursors:
            cursor.preserve(key, old)


class ValueTable[K: Hashable, R](Table[K, R]):
    """A table whose rows (plain numbers, for example) do not contain their key. Snapshots store key-row pairs."""

    @override
    def pack(self, key: K, row: R) -> tuple[K, R]:
        return key, row

    @override
    def unpack(self, data: bytes) -> tuple[K, R]:
        key, row = self._decoder.decode(data)
        return key, row


class TableCursor[K: Hashable, R]:
    """A table's rows at the time the cursor was opened, regardless of later changes."""

    def __init__(self, table: Table[K, R]) -> None:
        self.table = table
        self.preserved: dict[K, R | None] = {}

    def preserve(self, key: K, old: R | None) -> None:
        """Remember the row that a change is about to replace. Only the first change to a key matters."""
        self.preserved.setdefault(key, old)

    def __iter__(self) -> Iterator[tuple[K, R]]:
        # List the keys when iteration starts, so that opening a cursor costs nothing.
        rows, preserved = self.table.rows, self.preserved
        for key in [*rows, *(key for key in preserved if key not in rows)]:
            row = preserved[key] if key in preserved else rows[key]
            if row is not None:
                yield key, row

    def close(self) -> None:
        """Drop the remembered rows and stop tracking changes."""
        self.table.drop_cursor(self)
        self.preserved.clear()


def undo(undo_log: UndoLog) -> None:
    """Revert every change in the undo log."""
    for table, key, old in reversed(undo_log[:]):
        if old is None:
            table.remove(key)
        else:
            table.put(key, old)
    undo_log.clear()


def copy_rows(source: Table[Any, Any], target: Table[Any, Any]) -> None:
    """Replace a table's rows with those of another."""
    for key in list(target.rows):
        target.remove(key)
    for key, row in source.rows.items():
        target.put(key, row)


def in_order[R](rows: Mapping[Any, R]) -> list[R]:
    """Return rows in the order of their keys."""
    return [rows[key] for key in sorted(rows)]


def group_remove[G: Hashable, K: Hashable, R](index: dict[G, dict[K, R]], group: G, key: K) -> None:
    """Remove a row from a group, and the group itself if it becomes empty. A row may list a group twice."""
    rows = index.get(group)
    if rows is None:
        return
    rows.pop(key, None)
    if not rows:
        del index[group]
