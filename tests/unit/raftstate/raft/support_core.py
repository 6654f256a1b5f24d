"""An isolated Raft core, to which a test delivers messages."""

import random
from typing import Any

from raftstate.raft.core import Member, Members, RaftConfig, RaftCore
from raftstate.raft.messages import (
    Message,
    PreVoteReply,
    VoteReply,
)
from raftstate.raft.pysyncobj_adapter import REGULAR
from tests.support.raft.memory import MemoryLog, MemorySnapshots

CONFIG = RaftConfig(heartbeat_s=0.1, election_timeout_min_s=0.5, election_timeout_max_s=1.0)


THREE = Members.of(Member(name, name) for name in ("a", "b", "c"))
FIVE = Members.of(Member(name, name) for name in "abcde")


class Lone:
    """One core under a clock that the test moves; what it sends is looked at, not delivered."""

    def __init__(self, members: Members = THREE, log: MemoryLog | None = None, config: RaftConfig = CONFIG) -> None:
        self.now = 100.0
        self.log = MemoryLog() if log is None else log
        self.applied: list[tuple[int, bytes]] = []
        self.core = RaftCore(
            "a",
            self.log,
            MemorySnapshots(),
            self._apply,
            bootstrap=members,
            clock=lambda: self.now,
            rng=random.Random(1),
            config=config,
        )

    def _apply(self, index: int, data: bytes) -> bytes:
        self.applied.append((index, data))
        return data

    def sync(self) -> None:
        """Take what is sent, and sync the disk."""
        pending = self.log.take_pending()
        if pending is not None:
            pending.sync()
        self.core.synced()

    def out(self) -> list[tuple[str, Message]]:
        while self.core.apply_committed():
            pass
        box = self.core.take_outbox()
        return box.immediate + box.after_sync

    def sent(self, kind: type[Message]) -> list[tuple[str, Any]]:
        return [(peer, message) for peer, message in self.out() if isinstance(message, kind)]

    def lead(self) -> None:
        """Win an election by the vote of `b`."""
        self.sync()
        self.now += 2
        self.core.tick()
        self.now += 2 * self.core.config.heartbeat_s  # a server that was stopped listens for a moment first
        self.core.tick()
        self.out()
        for voter in self.core.members.voters[1 : 1 + len(self.core.members.voters) // 2]:
            self.core.receive(voter, PreVoteReply(self.core.term + (self.core.role == 0), True))
        self.out()
        self.sync()
        for voter in self.core.members.voters[1 : 1 + len(self.core.members.voters) // 2]:
            self.core.receive(voter, VoteReply(self.core.term, True))
        assert self.core.is_leader
        self.sync()


def entries(*terms: int) -> tuple[tuple[int, bytes], ...]:
    return tuple((term, REGULAR + b"x%d" % number) for number, term in enumerate(terms))
