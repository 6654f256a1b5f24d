"""The graceful close of a socket or a mux stream, for every protocol and in both directions.

A closing connection sends what was written, then its EOF, and discards what it receives. It ends when the peer has
closed its side too. Ending it sooner is unsafe: the kernel replies to data for a closed socket with a reset, which
drops everything that is still in transit. This module decides how long to wait for a peer that does not close.
"""

import asyncio
from typing import Final, Protocol

STALL_S: Final = 60.0
"""How long a peer may take none of the data that is left."""
LINGER_S: Final = 2.0
"""Once the peer has everything: how long it may be silent."""
LINGER_S_MAX: Final = 30.0
"""Once the peer has everything: how long it may keep sending. Some clients finish an upload before they read."""
CHECK_S: Final = 0.5


class Closing(Protocol):
    """A connection that is closing."""

    def undelivered_bytes(self) -> int:
        """Return how much of what was written has not reached the peer."""

    def discarded_bytes(self) -> int:
        """Return how much the peer has sent since the close began."""

    def abort(self) -> None:
        """End the connection now."""


class Progress:
    """The progress of one close. It counts checks, so that a pause of this process is not blamed on the peer."""

    def __init__(self, stall_s: float) -> None:
        self._stall_s = stall_s
        self._undelivered = -1
        self._discarded = 0
        self._idle_s = 0.0
        self._lingered_s = 0.0

    def is_overdue(self, undelivered: int, discarded: int) -> bool:
        """Record the counts at a check, and return whether to stop waiting."""
        has_moved = undelivered != self._undelivered or (not undelivered and discarded != self._discarded)
        self._undelivered = undelivered
        self._discarded = discarded
        self._idle_s = 0.0 if has_moved else self._idle_s + CHECK_S
        if undelivered:
            return self._idle_s >= self._stall_s
        self._lingered_s += CHECK_S
        return self._idle_s >= LINGER_S or self._lingered_s > LINGER_S_MAX


class Closings:
    """The closing connections of a proxy. They share one timer, because most end before their first check."""

    def __init__(self) -> None:
        self._watched: dict[Closing, Progress] = {}
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, connection: Closing, stall_s: float) -> None:
        """Abort a connection when it is overdue, unless it is forgotten first."""
        self._watched[connection] = Progress(stall_s)
        if self._timer is None:
            self._schedule_check()

    def forget(self, connection: Closing) -> None:
        """Stop watching a connection that has ended."""
        self._watched.pop(connection, None)

    def is_delivering(self) -> bool:
        """Whether any of the connections has data left for its peer."""
        return any(connection.undelivered_bytes() > 0 for connection in self._watched)

    def _schedule_check(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)

    def _check(self) -> None:
        self._timer = None
        if self._watched:
            self._schedule_check()
        for connection, progress in list(self._watched.items()):
            if progress.is_overdue(connection.undelivered_bytes(), connection.discarded_bytes()):
                connection.abort()
