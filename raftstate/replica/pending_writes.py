"""Writes of one server whose outcome is not known yet."""

import asyncio
from collections.abc import Callable
from typing import Any

from raftstate.errors import UnknownOutcome
from raftstate.metrics import counter, timing

_PROPOSALS = counter(
    "lictor_raft_proposals_total", "Writes that this server proposed.", consul="consul.raft.apply"
).labels()
_COMMIT = timing(
    "lictor_raft_commit_seconds",
    "Time from proposing a write until it was committed and applied here, or failed.",
    consul="consul.raft.commitTime",
).labels()
EXPIRY_INTERVAL_S = 0.05
"""The interval between checks for overdue writes."""

Write = asyncio.Future[Any]


class PendingWrites:
    """Pending writes and their deadlines. They share one timer, because a timer costs more than a proposal."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._deadlines: dict[Write, tuple[float, float]] = {}
        """The deadline and the timeout of each write, in seconds."""
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._deadlines)

    def add(self, write: Write, deadline: float, timeout_s: float) -> None:
        """Fail this write with UnknownOutcome if it has no outcome by the deadline."""
        self._deadlines[write] = deadline, timeout_s
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(EXPIRY_INTERVAL_S, self._expire)

    def remove(self, write: Write) -> None:
        """Record that a write has its outcome."""
        entry = self._deadlines.pop(write, None)
        if entry is not None:
            deadline, timeout_s = entry
            _COMMIT.observe(self._clock() - (deadline - timeout_s))
            _PROPOSALS.add()

    def fail_all(self, text: str) -> None:
        """Fail every pending write with UnknownOutcome."""
        for write in self._deadlines:
            if not write.done():
                write.set_exception(UnknownOutcome(text))

    def stop(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()

    def _expire(self) -> None:
        self._timer = None
        now = self._clock()
        for write, (deadline, timeout_s) in self._deadlines.items():
            if deadline <= now and not write.done():
                text = f"no quorum confirmed the write within {timeout_s:g} s"
                write.set_exception(UnknownOutcome(text))
        if self._deadlines:
            self._timer = asyncio.get_running_loop().call_later(EXPIRY_INTERVAL_S, self._expire)
