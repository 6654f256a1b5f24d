"""Tables of key/value entries, their tombstones, sessions and lock delays."""

from collections.abc import Iterable
from itertools import chain
from typing import override

import msgspec

from raftstate.model.rows.kv import KVEntry, Session
from raftstate.state.changes import Floors
from raftstate.state.ordered_rows import prefix_end
from raftstate.state.ordered_table import OrderedTable, RemovedRanges
from raftstate.state.table import Group, Table, UndoLog, ValueTable, group_remove

TOMBSTONES_MAX = 65_536


class Entries(OrderedTable[KVEntry]):
    """Entries by key, in key order."""

    name, row_type, keyed_by = "kv", KVEntry, "key"

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_session: dict[str, dict[str, KVEntry]] = {}
        self.removed = RemovedRanges(undo_log, self.order)

    @override
    def index_of(self, row: KVEntry) -> int:
        return row.modify_index

    @override
    def reindex(self, key: str, old: KVEntry | None, new: KVEntry | None) -> None:
        if old is not None and old.session is not msgspec.UNSET:
            group_remove(self.by_session, old.session, key)
        if new is not None and new.session is not msgspec.UNSET:
            self.by_session.setdefault(new.session, {})[key] = new

    def remove_range(self, start: str, end: str | None) -> None:
        """Remove the entries from ``start`` up to but excluding ``end``. Only locked ones are visited."""
        for key in sorted(chain.from_iterable(self.by_session.values())):
            if start <= key and (end is None or key < end):
                self.remove(key)
        self.removed.cut(start, end)


class Tombstones(OrderedTable[int], ValueTable[str, int]):
    """The index at which a key was deleted, until the key is set again or the tombstone is reaped."""

    name, row_type = "kv-tombstones", tuple[str, int]

    @override
    def index_of(self, row: int) -> int:
        return row

    def is_full(self) -> bool:
        """Whether it is time to reap."""
        return self.order.count > TOMBSTONES_MAX

    def newest_under(self, prefix: str) -> int:
        """Return the highest index of the tombstones that begin with ``prefix``, or 0."""
        return max((block.newest for block in self.order.between(prefix, prefix_end(prefix))), default=0)

    def reap(self, floors: Floors) -> None:
        """Drop all tombstones. Listings then report at least the newest dropped index."""
        floors.raise_to("kv", self.newest_under(""))
        self.order.cut("", None)

    def reap_older_half(self, floors: Floors) -> None:
        """Reap as servers up to 0.6.0 do, which visits every tombstone."""
        by_age = sorted((index, key) for key, index in self.cursor())
        for index, key in by_age[: len(by_age) - TOMBSTONES_MAX // 2]:
            self.remove(key)
            floors.raise_to("kv", index)


class TreeTombstones(Tombstones):
    """The index at which all keys with a prefix were deleted, for trees too large for a tombstone on each key."""

    name = "kv-tree-tombstones"
    since_level = 5

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self._lengths: set[int] = set()
        """The lengths that its prefixes may have."""

    @override
    def reindex(self, key: str, old: int | None, new: int | None) -> None:
        self._lengths.add(len(key))

    def newest_above(self, key: str) -> int:
        """Return the highest index of the tombstones that ``key`` begins with, or 0."""
        return max((self.rows.get(key[:length], 0) for length in self._lengths if length <= len(key)), default=0)


class Sessions(Table[str, Session]):
    """Sessions by id."""

    name, row_type = "sessions", Session

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_node: dict[str, dict[str, Session]] = {}
        self.by_check: dict[tuple[str, str], dict[str, Session]] = {}
        """Sessions that end when the check (node, check id) fails."""

    @override
    def groups(self, row: Session) -> Iterable[Group[str, Session]]:
        yield self.by_node, row.node
        for check_id in check_ids(row):
            yield self.by_check, (row.node, check_id)


def check_ids(session: Session) -> list[str]:
    """Return the ids of the checks that a session depends on, each once."""
    return list(dict.fromkeys((*session.node_checks, *(check.id for check in session.service_checks))))


class LockDelays(ValueTable[str, int]):
    """When each key may be locked again after its session ended, in microseconds of log time.

    It gets new rows only below the feature level of `raftstate.state.lock_delays.DelayedKeys`.
    """

    name, row_type = "lock-delays", tuple[str, int]
