"""Tracks recently changed rows, so that a watcher of a large service or catalog need not reread all of them."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import NamedTuple

InstanceKey = tuple[str, str]
"""(node, instance id)"""

HISTORY_MAX = 1024


class RecentKeys:
    """The keys of the latest changes of one kind."""

    def __init__(self) -> None:
        self._keys: deque[tuple[str, str]] = deque(maxlen=HISTORY_MAX)
        self.count = 0

    def record(self, key: tuple[str, str]) -> None:
        """Record a change."""
        self.count += 1
        self._keys.append(key)

    def since(self, count: int) -> set[tuple[str, str]] | None:
        """Return what has changed after the first ``count`` changes; None if that is no longer known."""
        change_count = self.count - count
        return None if change_count > len(self._keys) else set(islice(reversed(self._keys), change_count))


class RecentChanges:
    """Recent changes to the catalog. Not part of the replicated state."""

    def __init__(self) -> None:
        self.instances = RecentKeys()
        """Instances whose row, checks or node have changed. An empty ID means every instance of the node."""
        self.names = RecentKeys()
        """(list, name): the changed entries of the lists ``nodes`` and ``services``."""

    def mark(self) -> Mark:
        """Return the current position."""
        return Mark(self, self.instances.count, self.names.count)


class Mark(NamedTuple):
    """A position in one store's sequence of changes."""

    history: RecentChanges
    instances: int
    names: int
