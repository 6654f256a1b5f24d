"""The change index: the log index of each watch key's last change, which never decreases.

When all rows of a key are deleted, its index remains as a *tombstone*. The oldest tombstones are reaped, after which
such a key reports its family's *floor*: the highest index reaped among keys with the same first element. An index may
therefore be higher than necessary, but never goes backwards.

A key with a service's or node's name is stored as that name is spelled. Queries watch its *folded* form, whose index
is the highest of all spellings.
"""

from collections.abc import Mapping
from typing import override

from raftstate.model.values.name_case import name_key
from raftstate.state.table import UndoLog, ValueTable, group_remove

WatchKey = tuple[str, ...]
"""Names a part of the state that can be watched, such as ``("service", "web")``. The first element is its *family*.

``("kv", key)`` also matches every prefix of the key.
"""

TOMBSTONES_MAX = 8192
_NAMED_FAMILIES = frozenset({
    "service", "health", "connect", "connect-health", "service-checks", "node", "node-checks", "node-sessions",
    "config", "intention-source", "intention-destination",
})  # fmt: skip


def folded(key: WatchKey) -> WatchKey:
    """Return the watch key that changes with every spelling of this one."""
    return tuple(map(name_key, key)) if key[0] in _NAMED_FAMILIES else key


class Changes(ValueTable[WatchKey, int]):
    """The index of each watch key's last change; negative for a tombstone."""

    name, row_type = "changes", tuple[WatchKey, int]

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.tombstones: dict[WatchKey, None] = {}
        self.spellings: dict[WatchKey, dict[WatchKey, None]] = {}
        """By folded key: the stored keys that differ from it."""

    def record(self, marks: Mapping[WatchKey, int]) -> None:
        """Record the keys that a command touched. Known keys without tombstones take a fast path."""
        rows, tombstones = self.rows, self.tombstones
        for key, index in marks.items():
            if index < 0 or key in tombstones or key not in rows or self._cursors:
                self.put(key, index)
            else:
                rows[key] = index

    @override
    def reindex(self, key: WatchKey, old: int | None, new: int | None) -> None:
        if new is not None and new < 0:
            self.tombstones[key] = None
        elif old is not None and old < 0:
            del self.tombstones[key]
        if (common := folded(key)) == key:
            return
        if new is None:
            group_remove(self.spellings, common, key)
        else:
            self.spellings.setdefault(common, {})[key] = None


class Floors(ValueTable[str, int]):
    """Per family: the greatest index of a reaped tombstone."""

    name, row_type = "floors", tuple[str, int]

    def raise_to(self, family: str, index: int) -> None:
        """Raise a family's floor."""
        if index > self.rows.get(family, 0):
            self.put(family, index)


def reap(changes: Changes, floors: Floors) -> None:
    """Drop the older half of the tombstones if there are too many. Deterministic, so that replicas agree."""
    if len(changes.tombstones) <= TOMBSTONES_MAX:
        return
    oldest = sorted(changes.tombstones, key=lambda key: (-changes.rows[key], key))[: TOMBSTONES_MAX // 2]
    for key in oldest:
        floors.raise_to(key[0], -(changes.remove(key) or 0))
