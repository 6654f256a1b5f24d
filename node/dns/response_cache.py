"""DNS response cache: a reply is reused while the data that it was built from is unchanged.

A repeated request is not parsed again, and needs no task. Replies with several answers are reshuffled each time.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

from raftstate.metrics import Counter

BYTES_MAX = 16 * 1024 * 1024
"""The approximate size limit; the cache is cleared when it is exceeded."""
ENTRY_OVERHEAD_BYTES = 1_000
"""The approximate overhead per entry, in addition to the request and its reply."""

IsCurrent = Callable[[], bool]
"""Returns whether a dependency of a reply is unchanged. Called on every cache hit."""
Make = Callable[[bytes], bytes]
"""Returns the reply for a two-byte request ID."""


class ReplyRecipe:
    """The dependencies of a reply that is being built, and how to rebuild it."""

    def __init__(self) -> None:
        self.sources: list[IsCurrent] = []
        self.make: Make | None = None
        """None: the same reply is sent again."""


_current_entry: ContextVar[ReplyRecipe | None] = ContextVar("making", default=None)


def begin() -> ReplyRecipe:
    """Start recording the dependencies of the current reply."""
    making = ReplyRecipe()
    _current_entry.set(making)
    return making


def note(holds: IsCurrent) -> None:
    """Record a dependency of the current reply."""
    if (making := _current_entry.get()) is not None:
        making.sources.append(holds)


def never() -> bool:
    """A dependency that never holds; record it to make a reply uncacheable."""
    return False


def repeat_by(make: Make) -> None:
    """Rebuild the current reply with this function on each cache hit."""
    if (making := _current_entry.get()) is not None:
        making.make = make


class ResponseCache:
    """Cached replies, keyed by the request message without its ID."""

    def __init__(self) -> None:
        self._kept: dict[bytes, tuple[list[IsCurrent], Make, Counter]] = {}
        self._bytes = 0

    def find(self, message: bytes) -> bytes | None:
        """Return the cached reply to a message; None on a miss."""
        kept = self._kept.get(message[2:])
        if kept is None:
            return None
        sources, make, counter = kept
        for holds in sources:
            if not holds():
                del self._kept[message[2:]]
                return None
        counter.add()
        return make(message[:2])

    def keep(self, message: bytes, reply: bytes, making: ReplyRecipe, counter: Counter) -> None:
        """Cache a reply, if it is cacheable."""
        if not making.sources or never in making.sources:
            return
        if self._bytes > BYTES_MAX:
            self._kept.clear()
            self._bytes = 0
        rest = reply[2:]
        self._kept[message[2:]] = making.sources, making.make or (lambda id: id + rest), counter
        self._bytes += len(message) + len(reply) + ENTRY_OVERHEAD_BYTES
