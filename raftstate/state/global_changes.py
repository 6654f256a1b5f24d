"""Tracks recently changed global objects, so that replicating a change does not require reading all of them."""

from collections import deque
from itertools import takewhile

from raftstate.model.rows.replication import ObjectKey

HISTORY_MAX = 8192


class GlobalChanges:
    """The last changes to global objects, by log index. Not part of the replicated state."""

    def __init__(self) -> None:
        self._changes: deque[tuple[int, ObjectKey]] = deque()
        self.known_after: int | None = None
        """All changes after this index are known. None until a command is applied to the store."""

    @property
    def last_index(self) -> int:
        """The index of the last change; 0 if none is known."""
        return self._changes[-1][0] if self._changes else 0

    def record(self, index: int, key: ObjectKey) -> None:
        """Record a change."""
        self._changes.append((index, key))
        if len(self._changes) > HISTORY_MAX:
            self.known_after = self._changes.popleft()[0]

    def since(self, index: int, applied_index: int) -> set[ObjectKey] | None:
        """Return the objects that changed after an index; None if that is not known."""
        known_after = applied_index if self.known_after is None else self.known_after
        if not known_after <= index <= applied_index:
            return None
        return {key for _, key in takewhile(lambda change: change[0] > index, reversed(self._changes))}
