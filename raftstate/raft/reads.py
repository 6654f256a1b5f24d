"""Linearizable reads: ReadIndex with quorum rounds, and the leader lease (Raft thesis 6.4).

A *round* is a number that the leader includes in its messages and followers echo. A quorum that echoes round r has
seen this leader at some time after the leader began round r. Many reads share one round.
"""

from collections import deque
from collections.abc import Callable

from raftstate.raft.membership import Members

ReadDone = Callable[[int | None], None]
"""Called with the index that must be applied before the read, or None if leadership was lost."""


class Reads:
    """The read rounds of one term as leader."""

    def __init__(self, now: float) -> None:
        self.round = 0
        self._round_starts: deque[tuple[int, float]] = deque([(0, now)])
        """(round, when it began), oldest first; the head is the newest round a quorum has echoed."""
        self._confirmed = False
        self._waiting: deque[tuple[int, int, ReadDone]] = deque()
        """(round needed, read index, done), ascending in both round and index."""
        self._next: list[tuple[int, ReadDone]] = []
        """Reads that wait for the next round to begin."""

    def add(self, commit: int, done: ReadDone) -> None:
        """Queue a read at `commit` for the next round."""
        self._next.append((commit, done))

    @property
    def wants_round(self) -> bool:
        """Whether a round should begin now: reads are queued, and no earlier read waits for a round in flight."""
        return bool(self._next) and not self._waiting

    def begin_round(self, now: float) -> int:
        """Start a round, which serves all reads queued so far."""
        self.round += 1
        self._round_starts.append((self.round, now))
        for commit, done in self._next:
            self._waiting.append((self.round, commit, done))
        self._next.clear()
        return self.round

    def confirm(self, members: Members, echoed: Callable[[str], int]) -> list[tuple[int, ReadDone]]:
        """Process new echoes, and return the reads whose round a quorum has echoed."""
        quorum_round = int(members.quorum_value(echoed))
        while len(self._round_starts) > 1 and self._round_starts[1][0] <= quorum_round:
            self._round_starts.popleft()
        self._confirmed = self._confirmed or quorum_round > 0
        ready = []
        while self._waiting and self._waiting[0][0] <= quorum_round:
            _, commit, done = self._waiting.popleft()
            ready.append((commit, done))
        return ready

    def lease_start(self) -> float | None:
        """Return the start time of the newest round that a quorum has confirmed; None if there is none yet."""
        return self._round_starts[0][1] if self._confirmed else None

    def fail(self) -> list[ReadDone]:
        """Return all waiting reads, because leadership was lost. This object is not used afterwards."""
        return [done for _, _, done in self._waiting] + [done for _, done in self._next]
