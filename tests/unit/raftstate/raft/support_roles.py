"""Isolated Raft cores in a known state, with timings whose sums are exact, so that a test can hit a boundary."""

import random
from dataclasses import replace
from typing import Any

from raftstate.raft.core import Members, RaftConfig, RaftCore
from raftstate.raft.messages import AppendEntries, AppendReply, HeartbeatReply
from tests.support.raft.memory import MemoryLog, MemorySnapshots
from tests.unit.raftstate.raft.support_core import THREE, Lone, entries

INSTANT_S = 1 / 1024
HEARTBEAT_S = 0.125
NOTICE_S = 1 / 64
TIMEOUT_MIN_S = 0.5
TIMEOUT_MAX_S = 1.0
TIMEOUT_S = 0.75
"""Every random election timeout."""
EXACT = RaftConfig(HEARTBEAT_S, TIMEOUT_MIN_S, TIMEOUT_MAX_S, clock_drift=0.25, commit_notice_s=NOTICE_S)


class _Middle(random.Random):
    def random(self) -> float:
        return 0.5


class Server(Lone):
    """The server `a`. Its log starts with the members, at index 1."""

    def __init__(self, members: Members = THREE, **settings: Any) -> None:
        self.now = 100.0
        self.log = MemoryLog()
        self.snapshots = MemorySnapshots()
        self.applied = []
        self.outcomes: list[Any] = []
        """The value or the error of each write that has ended."""
        self._options = {"bootstrap": members, "config": replace(EXACT, **settings), "rng": _Middle()}
        self.start()

    def start(self, **options: Any) -> None:
        """Start a new core on the same disk."""
        options |= self._options
        self.core = RaftCore("a", self.log, self.snapshots, self._apply, clock=lambda: self.now, **options)

    def done(self, value: Any, error: Any) -> None:
        self.outcomes.append(error or value)

    def write(self, *commands: bytes) -> None:
        for command in commands:
            self.core.propose(command, self.done)
        self.sync()

    def acknowledge(self, peers: str, index: int | None = None) -> None:
        """Receive from each peer that it has the log up to the index, or all of it."""
        match = self.core.last_index if index is None else index
        for peer in peers:
            self.core.receive(peer, AppendReply(self.core.term, 0, True, match))

    def hear(self, peers: str, round_: int = 0) -> None:
        for peer in peers:
            self.core.receive(peer, HeartbeatReply(self.core.term, round_))

    def wait(self, seconds: float, hearing: str = "") -> None:
        self.now += seconds
        self.hear(hearing)
        self.core.tick()

    def sent_to(self, peer: str) -> list[Any]:
        return [message for receiver, message in self.out() if receiver == peer]

    @property
    def sleep_s(self) -> float:
        return self.core.next_deadline() - self.now


def new_leader(members: Members = THREE, **settings: Any) -> Server:
    """A leader of term 1 that has sent its first entry, at index 2, and the heartbeats of round 1."""
    node = Server(members, **settings)
    node.lead()
    node.out()
    return node


def leader(members: Members = THREE, **settings: Any) -> Server:
    """An idle leader, whose voters know that index 2 is committed. It has just sent the heartbeats of round 2."""
    node = new_leader(members, **settings)
    others = "".join(members.voters[1:])
    node.acknowledge(others)
    node.hear(others, 1)
    node.wait(HEARTBEAT_S, hearing=others)
    node.out()
    return node


def follower(*terms: int, commit: int = 0, **settings: Any) -> Server:
    """A follower of `b`, with entries of these terms from index 2 on."""
    node = Server(**settings)
    node.core.receive("b", AppendEntries(max(terms, default=1), 1, 0, commit, 0, entries(*terms)))
    node.sync()
    node.core.take_outbox()
    return node
