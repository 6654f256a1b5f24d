"""Writes that report their outcome through a callback, for callers without a task. Batched per loop iteration."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from raftstate.errors import RaftError

log = logging.getLogger(__name__)

OnOutcome = Callable[[Any, RaftError | None], None]
"""Called once, with (applied, None) or (None, error)."""


class Submission:
    """A pending write with a callback, which `Replica` uses in place of a future."""

    __slots__ = ("_queue", "_settled", "on_outcome")

    def __init__(self, queue: Submissions, on_outcome: OnOutcome) -> None:
        self._queue, self.on_outcome = queue, on_outcome
        self._settled = False

    def done(self) -> bool:
        """Whether the outcome is known."""
        return self._settled

    def settle(self, applied: Any, error: Any) -> None:
        """Record the outcome. Later calls are ignored."""
        if not self._settled:
            self._settled = True
            self._queue.add(self, applied, error)

    def set_exception(self, error: RaftError) -> None:
        """Fail the write, because its outcome is unknown."""
        self.settle(None, error)


class Submissions:
    """A queue of outcomes whose callbacks have not run yet.

    The core settles writes while it applies entries. Callbacks write to sockets and propose further writes, so they
    must not run at that time. `deliver` runs them afterwards. Outcomes from other sources, such as timeouts, are
    delivered in the next loop iteration.
    """

    def __init__(self, on_settled: Callable[[Submission], object]) -> None:
        """``on_settled`` is called with each submission that is settled."""
        self._on_settled = on_settled
        self._due: list[tuple[Submission, Any, RaftError | None]] = []

    def add(self, submission: Submission, applied: Any, error: RaftError | None) -> None:
        """Queue an outcome for `deliver`, which runs in the next turn of the loop at the latest."""
        if not self._due:
            asyncio.get_running_loop().call_soon(self.deliver)
        self._due.append((submission, applied, error))

    def deliver(self) -> None:
        """Run the callbacks of all queued outcomes."""
        if not self._due:
            return
        due, self._due = self._due, []
        for submission, applied, error in due:
            self._on_settled(submission)
            try:
                submission.on_outcome(applied, error)
            except Exception:
                # An error in one callback must not keep the others from running.
                log.exception("raft: the callback of a write raised an exception")
