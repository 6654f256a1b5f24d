"""Context of one command while it is applied: the store, the command's index and time, and what it changed.

A *watch key*, such as ``("service", "web")``, names a part of the state. Touching one wakes its watchers.
"""

from collections.abc import Hashable
from typing import Any

import msgspec
from msgspec.structs import replace

from raftstate.model.values.equality import is_identical
from raftstate.state.changes import WatchKey, folded
from raftstate.state.levels import rules_of
from raftstate.state.store import Store
from raftstate.state.table import Table


class Step:
    """Passed to the function that applies a command."""

    __slots__ = ("at", "index", "marks", "store", "touched")

    def __init__(self, store: Store, index: int, at: str) -> None:
        self.store, self.index = store, index
        self.at = at
        """The proposal time from the envelope, for rows that store a timestamp."""
        self.touched: set[WatchKey] = set()
        """Additional watch keys to wake, whose index is stored in their own row."""
        self.marks: dict[WatchKey, int] = {}
        """Watch keys to wake and record as changed when the command ends. Until then, reads see the old indexes."""

    def touch(self, *key: str) -> None:
        """Mark a watch key as changed by this command."""
        self.marks[key] = self.index

    def touch_deleted(self, *key: str) -> None:
        """Like `touch`, for a key whose last row was deleted."""
        self.marks[key] = -self.index

    def mark(self, has_rows: bool, *key: str) -> None:
        """Call `touch` if the watch key still has rows, and `touch_deleted` otherwise."""
        self.marks[key] = self.index if has_rows else -self.index

    def discard(self) -> None:
        """Discard the marks, because the command has no effect."""
        self.touched.clear()
        self.marks.clear()

    def commit(self) -> frozenset[WatchKey]:
        """Record the marks, and return all watch keys to wake."""
        marks = self.marks
        if not marks:
            return frozenset(self.touched)
        self.store.changes.record(marks)
        if self.store.changes.spellings:
            self.touched.update(map(folded, marks))
        return frozenset(self.touched.union(marks)) if self.touched else frozenset(marks)

    def stamp[R: msgspec.Struct](self, row: R, old: R | None) -> R | None:
        """Return the row with its indexes set, or None if the stored row is already equal."""
        if old is None:
            return replace(row, create_index=self.index, modify_index=self.index)
        row = replace(row, create_index=old.create_index, modify_index=old.modify_index)  # type: ignore[attr-defined]
        if row == old and (is_identical(row, old) or not rules_of(self.store).compares_types):
            return None
        return replace(row, modify_index=self.index)

    def put[R: msgspec.Struct](self, table: Table[Any, R], row: R, *watch: WatchKey) -> bool:
        """Store a row with its indexes and touch the watch keys; return False if the row is unchanged."""
        key = table.key_of(row)
        stamped_row = self.stamp(row, table.rows.get(key))
        if stamped_row is None:
            return False
        table.put(key, stamped_row)
        for watch_key in watch:
            self.touch(*watch_key)
        return True

    def remove[K: Hashable](self, table: Table[K, Any], key: K, *watch: WatchKey, deleted: WatchKey = ()) -> bool:
        """Remove a row, touch the ``watch`` keys and mark ``deleted`` as deleted; return False if there is no row."""
        if table.remove(key) is None:
            return False
        for item in watch:
            self.touch(*item)
        if deleted:
            self.touch_deleted(*deleted)
        return True


def cas_matches(cas_index: int | None, old: Any) -> bool:
    """Whether a check-and-set write may proceed. A ``cas_index`` of None means an unconditional write."""
    return cas_index is None or cas_index == (0 if old is None else old.modify_index)


def equal_except_indexes[R: msgspec.Struct](row: R, old: R) -> bool:
    """Whether two rows are equal except for their indexes."""
    return replace(row, create_index=old.create_index, modify_index=old.modify_index) == old  # type: ignore[attr-defined]


def to_plain(row: msgspec.Struct) -> Any:
    """Return a row as built-in types in Consul's shape, as after a round trip through RPC or a snapshot."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(row))
