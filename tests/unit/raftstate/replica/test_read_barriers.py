"""A new leader takes proposals only once it has applied the writes of earlier terms."""

import asyncio
import time

import pytest

from raftstate.errors import NoQuorum, NotLeader
from raftstate.raft.messages import AppendReply, Heartbeat
from raftstate.replica.conditions import Conditions
from raftstate.replica.read_barriers import ReadBarriers
from tests.support.timing.virtual_time import in_virtual_time
from tests.unit.raftstate.raft.support_core import Lone

TIMEOUT_S = 5.0


class NewLeader(Lone):
    """A leader that has not committed the first entry of its term."""

    def __init__(self) -> None:
        super().__init__()
        self.lead()
        self.conditions = Conditions()
        self.reads = ReadBarriers(
            lambda: self.core,
            self.conditions,
            lambda: self.now,
            wake=lambda: None,
            applied_index=lambda: self.core.applied,
        )

    def start_waiting(self) -> asyncio.Task[None]:
        return asyncio.create_task(self.reads.leader_caught_up(TIMEOUT_S))

    async def has_ended(self, waiting: asyncio.Task[None]) -> bool:
        self.conditions.check()
        await asyncio.wait([waiting], timeout=TIMEOUT_S / 100)
        return waiting.done()


@in_virtual_time
async def test_the_wait_ends_when_the_leaders_first_entry_is_applied() -> None:
    node = NewLeader()
    waiting = node.start_waiting()
    assert not await node.has_ended(waiting)
    node.core.receive("b", AppendReply(node.core.term, 0, True, node.core.last_index))
    assert not await node.has_ended(waiting), "the entry is only committed"
    node.core.apply_committed()
    assert await node.has_ended(waiting)
    await waiting
    await node.reads.leader_caught_up(timeout_s=0)


@in_virtual_time
async def test_a_deposed_leader_stops_waiting_and_names_its_successor() -> None:
    node = NewLeader()
    waiting = node.start_waiting()
    assert not await node.has_ended(waiting)
    node.core.receive("c", Heartbeat(node.core.term + 1, 0, 0))
    assert await node.has_ended(waiting)
    with pytest.raises(NotLeader) as raised:
        await waiting
    assert raised.value.leader == "c"


@in_virtual_time
async def test_a_leader_that_cannot_commit_gives_up_at_the_timeout() -> None:
    began_at = time.monotonic()
    with pytest.raises(NoQuorum):
        await NewLeader().reads.leader_caught_up(TIMEOUT_S)
    assert time.monotonic() - began_at == pytest.approx(TIMEOUT_S)
