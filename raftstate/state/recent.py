"""Tracks recently changed rows, so that a watcher of a large service or catalog need not reread all of them."""

from collections import deque
from itertools import islice
from typing import NamedTuple

InstanceKey = tuple[str, str]
"""(node, instance id)"""

HISTORY_MAX = 1024


class RecentKeys[K]:
    """The keys of the latest changes of one kind."""

    def __init__(self) -> None:
        self._keys: deque[K] = deque(maxlen=HISTORY_MAX)
        self.count = 0

    def record(self, key: K) -> None:
        """Record a change."""
        self.count += 1
        self._keys.append(key)

    def since(self, count: int) -> set[K] | None:
        """Return what has changed after the first ``count`` changes; None if that is no longer known."""
        change_count = self.count - count
        return None if change_count > len(self._keys) else set(islice(reversed(self._keys), change_count))


class RecentChanges:
    """Recent changes to the catalog and the revocations. Not part of the replicated state."""

    def __init__(self) -> None:
        self.instances = RecentKeys[InstanceKey]()
        """Instances whose row, checks or node have changed. An empty ID means every instance of the node."""
        self.names = RecentKeys[tuple[str, str]]()
        """(list, name): the changed entries of the lists ``nodes`` and ``services``."""
        self.revocations = RecentKeys[tuple[str, str, str]]()
        self.linked_revocations = RecentKeys[tuple[str, str, str, str]]()

    def mark(self, index: int = 0) -> Mark:
        """Return the current position. ``index``: that of the store."""
        counts = self.instances.count, self.names.count, self.revocations.count, self.linked_revocations.count
        return Mark(self, *counts, index)


class Mark(NamedTuple):
    """A position in one store's sequence of changes."""

    history: RecentChanges
    instances: int
    names: int
    revocations: int
    linked_revocations: int
    applied_index: int
