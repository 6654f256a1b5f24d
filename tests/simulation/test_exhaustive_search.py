"""The exhaustive search finds nothing in the real core at a small depth, and finds planted bugs."""

import gc
from collections.abc import Iterator
from typing import Any

import pytest

from raftstate.raft.core import RaftCore
from raftstate.raft.election import NEVER
from raftstate.raft.messages import Heartbeat, HeartbeatReply, SnapshotReply
from raftstate.raft.progress import Progress
from tests.simulation import planted
from tests.simulation.exhaustive.profiles import PROFILES
from tests.simulation.exhaustive.search import Search

LEASE = "a leader has its lease, but lacks a committed entry"
STALE = "a consistent read is stale"
DIVERGED = "two entries are committed at one index"
STUCK = "a follower never catches up"


@pytest.fixture(autouse=True)
def no_garbage_collection() -> Iterator[None]:
    """A search frees nothing before its end, and collections would take much of its time."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("profile", PROFILES)
def test_no_short_sequence_of_moves_violates_a_guarantee(profile: str) -> None:
    depth = 1 if PROFILES[profile].interrupts else 2
    result = Search(PROFILES[profile]).run(depth)
    assert not result.violation, "\n".join(result.moves)
    assert result.depth == depth
    assert result.states > {1: 40, 2: 50}[depth]


class ForgetsItsPromise(RaftCore):
    """After a restart, it votes at once, although the leader's lease may rest on it."""

    def __init__(self, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self._heard_at = NEVER


class MakesNoPromise(RaftCore):
    """It votes although it has just heard from a leader."""

    def _has_live_leader(self, now: float) -> bool:
        return self.is_leader


class EchoesOldRounds(RaftCore):
    """It rejects a heartbeat of an older term, but returns its round. The sender may lead again by then."""

    def _on_heartbeat(self, peer: str, message: Heartbeat, now: float) -> None:
        if message.term < self.term:
            self._send_now.append((peer, HeartbeatReply(self.term, message.round)))
        else:
            super()._on_heartbeat(peer, message, now)


class NoticeConfirmsReads(RaftCore):
    """A follower's stall notice counts as its reply to the current round."""

    def _wait_for_follower(self, peer: str, now: float) -> None:
        assert self._reads is not None
        self._record_reply(peer, self._reads.round, now)


class NeverChecks(RaftCore):
    """It waits forever for the reply to a lost append."""

    def _send_check(self, peer: str, progress: Progress) -> None: ...


class NeverResumesSnapshots(RaftCore):
    """It ignores that a follower has missed chunks."""

    def _on_snapshot_reply(self, peer: str, message: SnapshotReply, now: float) -> None:
        send = self._progress[peer].snapshot
        if send is None or message.round <= send.sent_in_round:
            super()._on_snapshot_reply(peer, message, now)


PLANTED = [
    (ForgetsItsPromise, "votes", 4, LEASE),
    (MakesNoPromise, "votes", 3, LEASE),
    (EchoesOldRounds, "reads", 7, LEASE),
    (NoticeConfirmsReads, "stalls", 4, LEASE),
    (NeverChecks, "members", 1, STUCK),
    (NeverResumesSnapshots, "chunks", 3, STUCK),
    (planted.StopsCampaigningOnceRemoved, "members", 4, "no leader is ever elected again"),
    (planted.LeaseFromNotices, "stalls", 3, LEASE),
    (planted.LeaseKeptInTransfer, "transfers", 3, LEASE),
    (planted.ReadsWithoutRound, "reads", 3, STALE),
    (planted.AckBeforeQuorum, "appends", 3, DIVERGED),
    (planted.VotesForShorterLogs, "appends", 3, DIVERGED),
    (planted.VotesBeforeSync, "crashes", 2, STUCK),
]


@pytest.mark.slow
@pytest.mark.parametrize(("core", "profile", "depth", "violation"), PLANTED, ids=[row[0].__name__ for row in PLANTED])
def test_a_planted_bug_is_found(core: type[RaftCore], profile: str, depth: int, violation: str) -> None:
    result = Search(PROFILES[profile], core).run(depth)
    assert result.violation == violation
    assert len(result.moves) == depth
