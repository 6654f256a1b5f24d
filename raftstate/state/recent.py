"""Tracks recently changed instances, so that a watcher of a large service need not reread all of them."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import NamedTuple

InstanceKey = tuple[str, str]
"""(node, instance id)"""

HISTORY_MAX = 1024


class RecentInstances:
    """Recent changes to instances, their checks and their nodes. Not part of the replicated state."""

    def __init__(self) -> None:
        self._keys: deque[InstanceKey] = deque(maxlen=HISTORY_MAX)
        self._count = 0

    def record(self, key: InstanceKey) -> None:
        """Record a change. An empty instance ID means every instance of the node."""
        self._count += 1
        self._keys.append(key)

    def mark(self) -> Mark:
        """Return the current position, for `since`."""
        return Mark(self, self._count)

    def since(self, mark: Mark) -> set[InstanceKey] | None:
        """Return what has changed since a mark; None if that is no longer known."""
        change_count = self._count - mark.position
        if mark.history is not self or change_count > len(self._keys):
            return None
        return set(islice(reversed(self._keys), change_count))


class Mark(NamedTuple):
    """A position in one store's sequence of changes."""

    history: RecentInstances
    position: int
