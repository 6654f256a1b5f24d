"""The entry writes that the leader has admitted, but not yet applied.

Entries are checked against the stored ones. So a write waits for each pending write that could change its verdict, or
whose verdict it could change. All other writes go into the log together, and share a commit.

A batch waits for all writes of entries. So does every write while a gateway has more than four listeners, because
its size depends on all entries.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from typing import NamedTuple


class Scope(NamedTuple):
    """The names of the entries that matter to a write, in lower case."""

    affected: Collection[str]
    """Those that it changes, and those that refer to them."""
    read: Collection[str]
    """Those against which it is checked, which include the affected ones."""


_ANY_NAME = "*"
EVERYTHING = Scope((_ANY_NAME,), (_ANY_NAME,))
"""Conflicts with every write, because each is checked against the entries of this name."""


class PendingEntries:
    """The scopes of the pending writes."""

    def __init__(self) -> None:
        self._affected: Counter[str] = Counter()
        self._read: Counter[str] = Counter()
        self._removed = asyncio.Event()

    async def wait_for(self, current_scope: Callable[[], Scope]) -> Scope:
        """Return a write's scope once no pending write conflicts with it. An applied write may change it."""
        while self._conflicts(scope := current_scope()):
            self._removed.clear()
            await self._removed.wait()
        return scope

    def _conflicts(self, scope: Scope) -> bool:
        if not self._read:
            return False
        return any(name in self._read for name in scope.affected) or any(
            name in self._affected for name in scope.read
        )

    def add(self, scope: Scope) -> None:
        """Record that a write was admitted."""
        self._affected.update(scope.affected)
        self._read.update(scope.read)

    def remove(self, scope: Scope) -> None:
        """Record that a write was applied, or has failed."""
        _subtract(self._affected, scope.affected)
        _subtract(self._read, scope.read)
        self._removed.set()


def _subtract(counts: Counter[str], names: Collection[str]) -> None:
    for name in names:
        counts[name] -= 1
        if not counts[name]:
            del counts[name]
