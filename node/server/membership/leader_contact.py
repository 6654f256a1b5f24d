"""When a server last had a working leader, which dates the start of an outage. Pure.

After a pause, a follower reads the heartbeats that have queued up, and a leader sends a few before it steps down. So
after a pause, or a leader's return in the same term, contact counts only once it has lasted for `SETTLED_S`.
"""

import math
from collections import deque
from typing import Any, NamedTuple

from node.backend.protocol.election_rpcs import LostLeader
from raftstate.state.store import Store

TICK_S = 0.5
PAUSE_S_MIN = 2.0
SETTLED_S = 1.5
BRIEF_TERM_S = 3.0
"""A leader may need this long to record its election. If it has not, the next one reports the whole outage."""
LOSSES_MAX = 16
_NO_GAP = (-math.inf, -math.inf)


class _Loss(NamedTuple):
    leader: str
    term: int
    heard_at: float
    was_brief: bool


class LeaderContact:
    """Follows the leaders that one server sees. Times are monotonic."""

    def __init__(self, now: float) -> None:
        self.changed_at = now
        self._ticked_at = now
        self._pause = _NO_GAP
        """The last one. It outlasts its term, because the queued heartbeats may be those of a later leader."""
        self._leader: str | None = None
        self._term = 0
        """That of the last leader."""
        self._term_seen_at = now
        self._losses: deque[_Loss] = deque(maxlen=LOSSES_MAX)
        self._gap = _NO_GAP
        """The start and the end of the last interruption in this term."""

    def tick(self, now: float) -> None:
        """Call this every `TICK_S`, so that a pause of the process is noticed."""
        if now - self._ticked_at > PAUSE_S_MIN:
            self._gap = (self._settled(self._ticked_at), now)
            self._pause = self._gap
        self._ticked_at = now

    def change(self, leader: str | None, term: int, heard_at: float, now: float) -> None:
        """Record another leader, or none. ``heard_at``: Raft's last contact with any leader."""
        self.tick(now)
        if self._leader is not None:
            heard_at = self._settled(heard_at)
            was_brief = heard_at - self._term_seen_at < BRIEF_TERM_S
            self._losses.append(_Loss(self._leader, self._term, heard_at, was_brief))
        if leader is not None and term != self._term:
            self._term = term
            self._term_seen_at = now
            self._gap = _NO_GAP
        elif leader is not None and self._losses:
            self._gap = (self._losses[-1].heard_at, now)
        self._leader = leader
        self.changed_at = now

    def take_ended_gap(self, now: float) -> tuple[float, float] | None:
        """Return the start and the end of an interruption that the leader has outlasted, once."""
        gap = self._gap
        if gap == _NO_GAP or self._leader is None or now < gap[1] + SETTLED_S:
            return None
        self._gap = _NO_GAP
        return gap

    def _settled(self, heard_at: float) -> float:
        starts = (start for start, end in (self._gap, self._pause) if heard_at < end + SETTLED_S)
        return min((heard_at, *starts))

    def before(self, term: int, recorded_term: int, now: float) -> LostLeader | None:
        """Return the leader that was lost before a term's election; None if this server does not know."""
        losses = [loss for loss in self._losses if loss.term <= recorded_term or not loss.was_brief]
        if not losses or (self._leader is not None and self._term < term):
            return None
        leader, _, heard_at, _ = losses[-1]
        end = self.changed_at if self._leader is not None else now
        return {"ID": leader, "Seconds": end - heard_at, "WasPaused": self._pause[1] > heard_at}


class EarlierWrites:
    """Observes the state machine for the last write before this server's start. Times are since the epoch."""

    def __init__(self, started_at: float) -> None:
        self._started_at = started_at
        self.last_at = 0.0

    def read(self, store: Store) -> None:
        """Take the store's time, unless a newer write has set it."""
        if (written_at := store.clock_us / 1e6) < self._started_at:
            self.last_at = written_at

    def applied(self, store: Store, envelope: Any, value: Any, refusal: Any, size: int) -> None:
        """See Observer.applied."""
        self.read(store)

    def replaced(self, index: int, backup: Any) -> None:
        """See Observer.replaced. A snapshot's time is read at the election."""
