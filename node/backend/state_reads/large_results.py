"""The latest version of each large result on this node, which all its readers share.

A reader first learns which log index its consistency mode requires. It gets the kept version if that is as new.
Otherwise it loads a new one, reusing the unchanged pages, while later readers wait for it. There is no background
task, so the work stops when the last reader leaves.

A token that may read everything below a prefix is authorized once. For other tokens, the server filters the keys,
once for all tokens with the same key rules. The token is checked again after the rows are read.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable

import msgspec
from msgspec.structs import replace

from node.backend.fairness.pages import PagedRows
from node.backend.interface import WAIT_S_MAX, QueryResult

BYTES_MAX = 64 * 1024 * 1024
"""The total size of the kept results as MessagePack, apart from those in use and the latest one."""
RESULTS_MAX = 1024
IDLE_S = WAIT_S_MAX
"""A blocking query still finds the previous version after its longest wait."""
OVERSIZED_IDLE_S = 30.0


class Version(msgspec.Struct, frozen=True):
    """The rows of a query in the state at ``applied_index``."""

    rows: PagedRows
    index: int
    applied_index: int
    filtered: bool = False

    def fill(self, result: QueryResult) -> QueryResult:
        """Return a result whose rows were omitted, with these rows."""
        return replace(
            result, raw=self.rows, index=self.index, applied_index=self.applied_index, filtered=self.filtered
        )


Load = Callable[[PagedRows | None], Awaitable[Version]]
"""Returns the current version, given the previous rows."""


class _Entry:
    def __init__(self) -> None:
        self.version: Version | None = None
        self.source: object = None
        self.loaded: asyncio.Event | None = None
        """Exists while a reader loads a version."""
        self.readers = 0
        self.expiry: asyncio.TimerHandle | None = None

    @property
    def size(self) -> int:
        return 0 if self.version is None else self.version.rows.size


class LargeResults:
    """The results by key, from the least recently used."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, _Entry] = {}
        self._size = 0

    def peek(self, key: Hashable, source: object, applied_index: int) -> Version | None:
        """Return the kept version if it is new enough. Only the indexes of one ``source`` are comparable."""
        entry = self._entries.get(key)
        if entry is None or entry.version is None or entry.source is not source:
            return None
        return entry.version if entry.version.applied_index >= applied_index else None

    async def get(self, key: Hashable, source: object, applied_index: int, load: Load) -> Version:
        """Like `peek`, but load a version if necessary."""
        entry = self._entries.pop(key, None) or _Entry()
        self._entries[key] = entry
        entry.readers += 1
        if entry.expiry is not None:
            entry.expiry.cancel()
        try:
            while (version := self.peek(key, source, applied_index)) is None:
                if entry.loaded is None:
                    return await self._load(entry, source, load)
                await entry.loaded.wait()
            return version
        finally:
            entry.readers -= 1
            if not entry.readers:
                idle_s = IDLE_S if entry.size <= BYTES_MAX else OVERSIZED_IDLE_S
                entry.expiry = asyncio.get_running_loop().call_later(idle_s, self._evict, key)

    async def _load(self, entry: _Entry, source: object, load: Load) -> Version:
        loaded = asyncio.Event()
        entry.loaded = loaded
        try:
            version = await load(None if entry.version is None else entry.version.rows)
            self._size += version.rows.size - entry.size
            entry.version = version
            entry.source = source
            return version
        finally:
            entry.loaded = None
            loaded.set()
            self._make_room()

    def _make_room(self) -> None:
        for key in tuple(self._entries):
            if self._size <= BYTES_MAX and len(self._entries) <= RESULTS_MAX:
                return
            if not self._entries[key].readers:
                self._evict(key)

    def _evict(self, key: Hashable) -> None:
        entry = self._entries.pop(key)
        self._size -= entry.size
        if entry.expiry is not None:
            entry.expiry.cancel()
