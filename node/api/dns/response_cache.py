"""DNS response cache: a reply is reused while the data that it was built from is unchanged.

A repeated request is not parsed again, and needs no task. Replies with several answers are reshuffled each time.

Prepared queries and recursive lookups are not cached.
"""

from collections.abc import Callable
from contextvars import ContextVar

from raftstate.metrics import Counter

BYTES_MAX = 16 * 1024 * 1024
"""The approximate size limit; the cache is cleared when it is exceeded."""
REPLY_BYTES_MAX = 4096
"""Larger replies are not cached: they take long to reshuffle, and a hit does not wait for its client's turn."""
ENTRY_OVERHEAD_BYTES = 1_000
"""The approximate overhead per entry, in addition to the request and its reply."""

IsCurrent = Callable[[], bool]
"""Returns whether a dependency of a reply is unchanged. Called on every cache hit."""
BuildReply = Callable[[bytes], bytes]
"""Returns the reply for a two-byte request ID."""


class PendingEntry:
    """The dependencies of a reply that is being built, and how to rebuild it."""

    def __init__(self) -> None:
        self.dependencies: list[IsCurrent] = []
        self.build: BuildReply | None = None
        """Rebuilds the reply on a cache hit. If None, the same reply is sent again."""


_current_entry: ContextVar[PendingEntry | None] = ContextVar("pending_entry", default=None)


def begin_entry() -> PendingEntry:
    """Start recording the dependencies of the current reply."""
    entry = PendingEntry()
    _current_entry.set(entry)
    return entry


def depend_on(is_current: IsCurrent) -> None:
    """Record a dependency of the current reply."""
    if (entry := _current_entry.get()) is not None:
        entry.dependencies.append(is_current)


def always_stale() -> bool:
    """A dependency that never holds; record it to make a reply uncacheable."""
    return False


def rebuild_with(build: BuildReply) -> None:
    """Rebuild the current reply with this function on each cache hit."""
    if (entry := _current_entry.get()) is not None:
        entry.build = build


class ResponseCache:
    """Cached replies, keyed by the request message without its ID."""

    def __init__(self) -> None:
        self._entries: dict[bytes, tuple[list[IsCurrent], BuildReply, Counter]] = {}
        self._bytes = 0

    def find(self, message: bytes) -> bytes | None:
        """Return the cached reply to a message; None on a miss."""
        cached = self._entries.get(message[2:])
        if cached is None:
            return None
        dependencies, build, counter = cached
        for is_current in dependencies:
            if not is_current():
                del self._entries[message[2:]]
                return None
        counter.add()
        return build(message[:2])

    def store(self, message: bytes, reply: bytes, entry: PendingEntry, counter: Counter) -> None:
        """Cache a reply, if it is cacheable."""
        if not entry.dependencies or always_stale in entry.dependencies or len(reply) > REPLY_BYTES_MAX:
            return
        if self._bytes > BYTES_MAX:
            self._entries.clear()
            self._bytes = 0
        rest = reply[2:]
        self._entries[message[2:]] = entry.dependencies, entry.build or (lambda id: id + rest), counter
        self._bytes += len(message) + len(reply) + ENTRY_OVERHEAD_BYTES
