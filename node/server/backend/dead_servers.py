"""The servers that autopilot has removed. They may return, unlike a running server that an operator has removed.

A server cannot tell the difference itself, because the leader stops replicating to it with the entry that removes it.
"""

from collections.abc import Awaitable, Callable

from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.state.commands import Command, KVSet
from raftstate.state.store import Store

KEY = INTERNAL_PREFIX + "dead-servers"
KEPT_MAX = 32
"""A server that was removed before this many others rejoins only when it starts."""


class DeadServers:
    """Their Raft IDs, in the replicated state. Only the leader changes them."""

    def __init__(self, store: Callable[[], Store], write: Callable[[Command], Awaitable[object]]) -> None:
        self._store = store
        self._write = write

    def __contains__(self, server: str) -> bool:
        return server in self._ids()

    async def add(self, server: str) -> None:
        """Record a server that is about to be removed. Raises NodeError, RaftError."""
        if server not in self:
            await self._save([*self._ids(), server][-KEPT_MAX:])

    async def discard(self, server: str) -> None:
        """Forget a server that has returned, or that an operator has removed. Raises NodeError, RaftError."""
        if server in self:
            await self._save([other for other in self._ids() if other != server])

    def _ids(self) -> list[str]:
        row = self._store().kv.rows.get(KEY)
        return row.value.decode().split() if row is not None and row.value else []

    async def _save(self, ids: list[str]) -> None:
        await self._write(KVSet(KEY, " ".join(ids).encode()))
