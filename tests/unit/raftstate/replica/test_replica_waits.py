"""What reads, writes and membership changes wait for, and how each wait fails."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any
from unittest.mock import Mock

import pytest

from raftstate.errors import MembershipRefused, NoQuorum, NotLeader, TransferFailed, UnknownOutcome
from raftstate.raft.core import Member, Members
from raftstate.raft.membership import CommittedMembers
from raftstate.raft.messages import Heartbeat, RequestVote
from raftstate.replica.conditions import Conditions
from raftstate.replica.membership import RESPONSE_WAIT_S, Membership
from raftstate.replica.pending_writes import EXPIRY_INTERVAL_S, PendingWrites
from raftstate.replica.read_barriers import START_WAIT_S, ReadBarriers, contact_ms
from raftstate.replica.types import ReadStamp
from tests.support.timing.virtual_time import in_virtual_time
from tests.unit.raftstate.raft.support_core import FIVE, THREE
from tests.unit.raftstate.raft.support_roles import (
    HEARTBEAT_S,
    INSTANT_S,
    TIMEOUT_MIN_S,
    Server,
    follower,
    leader,
    new_leader,
)

ADDRESS = "127.0.0.1:8300"


class Waits:
    """The waiting parts of a replica, around an isolated core."""

    def __init__(self, node: Server) -> None:
        self.node = node
        self.wake = Mock()
        self._conditions = Conditions()
        shared = (lambda: node.core, self._conditions, lambda: node.now)
        self.reads = ReadBarriers(*shared, wake=self.wake, applied_index=lambda: node.core.applied)
        self.membership = Membership(*shared, wake=self.wake, propose=self._propose)

    async def _propose(self, propose: Callable[..., object], timeout_s: float) -> None:
        propose(self.node.core, self.node.done)

    async def blocked(self, work: Coroutine) -> asyncio.Task:
        """Start work that must not end yet."""
        task = asyncio.create_task(work)
        assert not await self.has_ended(task), task.result()
        return task

    async def has_ended(self, task: asyncio.Task) -> bool:
        self.node.sync()
        self.node.out()
        self._conditions.check()
        await asyncio.wait([task], timeout=0.01)
        return task.done()

    async def result(self, task: asyncio.Task) -> Any:
        assert await self.has_ended(task)
        return task.result()

    def depose(self) -> None:
        self.node.core.receive("c", Heartbeat(2, 0, 1))


def test_the_last_contact_is_in_milliseconds() -> None:
    contacts = [contact_ms(node.core, node.now + 2) for node in (leader(), follower(), Server())]
    assert contacts == [0, 2000, 2**31 - 1]


@in_virtual_time
async def test_a_default_read_uses_the_lease_and_a_consistent_one_asks_the_quorum() -> None:
    waits = Waits(leader())
    assert waits.reads.has_lease()
    assert await waits.reads.barrier("default") == ReadStamp(2, True, 0)
    read = await waits.blocked(waits.reads.barrier("consistent"))
    waits.wake.assert_called_once()
    waits.node.out()
    waits.node.hear("b", 3)
    assert await waits.result(read) == ReadStamp(2, True, 0)
    waits.node.write(b"x")
    waits.node.acknowledge("b")
    assert not waits.reads.has_lease(), "a committed write is not applied yet"


@in_virtual_time
async def test_a_read_fails_without_a_quorum_or_the_leadership() -> None:
    waits = Waits(leader())
    waits.node.now += TIMEOUT_MIN_S
    with pytest.raises(NoQuorum):
        await waits.reads.barrier("default")
    read = await waits.blocked(waits.reads.barrier("default"))
    waits.depose()
    with pytest.raises(NotLeader):
        await waits.result(read)


@in_virtual_time
async def test_reads_on_a_started_follower_wait_for_the_leaders_commit() -> None:
    waits = Waits(follower(1))
    waits.reads.started()
    stale = await waits.blocked(waits.reads.barrier("stale"))
    own_write = await waits.blocked(waits.reads.wait_applied(2))
    waits.node.core.receive("b", Heartbeat(1, 2, 1))
    assert await waits.result(stale) == ReadStamp(2, True, 0)
    await waits.result(own_write)
    assert waits.reads.caught_up


@in_virtual_time
async def test_without_a_leader_only_a_voter_ends_the_wait_with_its_old_state() -> None:
    voter, empty, learner = (
        Waits(Server(members)) for members in (THREE, Members(), THREE.put(Member("a", "a", False)))
    )
    for waits in (voter, empty, learner):
        waits.reads.started()
    async with asyncio.timeout(START_WAIT_S + 1):
        assert not (await voter.reads.barrier("stale")).known_leader
    assert voter.reads.stale_stamp()
    for waits in (empty, learner):
        with pytest.raises(NoQuorum, match="empty disk"):
            await waits.reads.barrier("stale")


@in_virtual_time
async def test_a_slowly_joining_server_refuses_stale_reads_until_it_has_a_state() -> None:
    waits = Waits(Server(THREE.put(Member("a", "a", False))))
    waits.reads.started()
    waits.node.now += START_WAIT_S
    with pytest.raises(NoQuorum, match="empty disk"):
        await waits.reads.barrier("stale")
    assert waits.reads.stale_stamp() is None
    waits.node.core.receive("b", Heartbeat(1, 1, 1))
    waits.node.core.apply_committed()
    assert (await waits.reads.barrier("stale")).index == 1


def test_stale_reads_wait_only_for_the_first_seconds() -> None:
    waits = Waits(Server())
    waits.reads.started()
    waits.node.now += START_WAIT_S - INSTANT_S
    assert waits.reads.stale_stamp() is None
    waits.node.now += INSTANT_S
    assert waits.reads.stale_stamp()


@in_virtual_time
async def test_a_server_counts_as_a_voter_with_a_leader_and_a_current_membership() -> None:
    outdated = follower()
    outdated.core.seen_members = CommittedMembers("", 9, FIVE)
    verdicts = [await Waits(node).membership.wait_until_voter(1) for node in (follower(), Server(), outdated)]
    assert verdicts == [True, False, False]


@in_virtual_time
async def test_adding_a_server_waits_for_earlier_changes_and_for_its_committed_promotion() -> None:
    waits = Waits(node := new_leader())
    ready = await waits.blocked(waits.membership.wait_leader(5))
    adding = await waits.blocked(waits.membership.add("d", ADDRESS))
    node.acknowledge("b")
    assert await waits.result(ready) == "a"
    assert not await waits.has_ended(adding)
    assert node.core.members.get("d") == Member("d", ADDRESS, voter=False)
    node.acknowledge("bcd")
    node.wait(HEARTBEAT_S)
    assert not await waits.has_ended(adding)
    node.acknowledge("bd")
    await waits.result(adding)
    await waits.membership.add("d", ADDRESS)
    assert node.core.last_index == node.core.commit, "adding it again changes nothing"


@in_virtual_time
async def test_a_voter_keeps_its_vote_at_a_new_address_and_a_lost_leadership_is_reported() -> None:
    waits = Waits(leader())
    adding = await waits.blocked(waits.membership.add("b", ADDRESS))
    assert waits.node.core.members.get("b") == Member("b", ADDRESS, voter=True)
    removing = await waits.blocked(waits.membership.remove("unknown"))
    checking = await waits.blocked(waits.membership.require_quorum_without("b"))
    waits.depose()
    for task, error in ((adding, UnknownOutcome), (removing, NotLeader), (checking, NotLeader)):
        with pytest.raises(error):
            await waits.result(task)


@in_virtual_time
async def test_servers_can_swap_their_addresses() -> None:
    waits = Waits(new_leader())
    moving = await waits.blocked(waits.membership.move({"b": "c", "c": "b"}))
    waits.node.acknowledge("b")
    await waits.result(moving)
    assert [member.address for member in waits.node.core.members.all] == ["a", "c", "b"]


@in_virtual_time
async def test_a_removal_needs_a_quorum_of_the_others_unless_it_is_forced() -> None:
    waits = Waits(node := leader())
    with pytest.raises(MembershipRefused, match=r"down or behind: b\."):
        await waits.membership.remove("c")
    removing = await waits.blocked(waits.membership.remove("c"))
    await asyncio.wait([removing], timeout=RESPONSE_WAIT_S)
    node.wait(HEARTBEAT_S, hearing="b")
    await waits.result(removing)
    forced = Waits(leader())
    await forced.membership.remove("c", force=True)
    assert node.core.members.voters == forced.node.core.members.voters == ("a", "b")


@pytest.mark.parametrize(
    ("event", "error"),
    [
        (lambda node: None, "did not finish"),
        (lambda node: node.wait(1, hearing="b"), "did not take over"),
        (lambda node: node.core.receive("b", RequestVote(2, 2, 1, transfer=True)), "no server took over"),
    ],
)
@in_virtual_time
async def test_a_transfer_without_a_successor_fails_in_time(event: Callable[[Server], None], error: str) -> None:
    waits = Waits(leader())
    transfer = await waits.blocked(waits.membership.transfer_leadership("b", timeout_s=0.5))
    waits.wake.assert_called_once()
    event(waits.node)
    with pytest.raises(TransferFailed, match=error):
        await asyncio.wait_for(transfer, 0.6)


@in_virtual_time
async def test_each_write_fails_at_its_own_deadline_unless_it_has_an_outcome() -> None:
    loop = asyncio.get_running_loop()
    now = 0
    pending = PendingWrites(lambda: now)
    writes = [loop.create_future() for _ in range(4)]
    for deadline, write in enumerate(writes):
        pending.add(write, deadline, timeout_s=deadline)
    writes[0].set_result("applied")
    for now in (0, 1, 2):
        await asyncio.wait(writes, timeout=2 * EXPIRY_INTERVAL_S)
        assert [write.done() for write in writes] == [deadline <= now for deadline in range(4)]
    pending.stop()
    now = 3
    await asyncio.wait(writes, timeout=2 * EXPIRY_INTERVAL_S)
    pending.fail_all("stopped")
    assert [type(write.exception()) for write in writes[1:]] == [UnknownOutcome] * 3
    assert "stopped" in str(writes[3].exception())


@in_virtual_time
async def test_a_write_after_an_idle_time_still_expires() -> None:
    loop = asyncio.get_running_loop()
    pending = PendingWrites(loop.time)
    for _ in range(2):
        pending.add(write := loop.create_future(), loop.time() + 1, timeout_s=1)
        with pytest.raises(UnknownOutcome):
            await asyncio.wait_for(write, 2)
        pending.remove(write)
        assert len(pending) == 0
        await asyncio.sleep(2 * EXPIRY_INTERVAL_S)


@in_virtual_time
async def test_a_leader_that_stops_waits_for_no_voter_whose_connection_is_closed() -> None:
    waits = Waits(leader())
    waits.node.acknowledge("bc")
    for peer in "bc":
        waits.node.core.peer_lost(peer)
    with pytest.raises(TransferFailed, match="no other voter is connected"):
        await waits.membership.hand_over(5)
    waits.node.hear("c")
    transfer = await waits.blocked(waits.membership.hand_over(5))
    assert waits.node.core.transferring
    transfer.cancel()


@in_virtual_time
async def test_a_leader_that_stops_does_not_wait_for_the_dead_one_that_it_has_replaced() -> None:
    """That connection broke before this server led."""
    waits = Waits(new_leader())
    waits.node.sync()
    waits.node.acknowledge("c")
    waits.node.core.peer_lost("c")
    with pytest.raises(TransferFailed, match="no other voter is connected"):
        await asyncio.wait_for(waits.membership.hand_over(5), 0.1)


@in_virtual_time
async def test_a_leader_that_stops_gives_up_once_its_last_successor_has_stopped_too() -> None:
    waits = Waits(new_leader())
    transfer = await waits.blocked(waits.membership.hand_over(5))
    waits.node.acknowledge("c")
    assert not await waits.has_ended(transfer)
    waits.node.core.peer_lost("c")
    with pytest.raises(TransferFailed, match="no other voter is connected"):
        await waits.result(transfer)


@in_virtual_time
async def test_a_leader_that_has_stepped_down_waits_for_no_election_among_stopped_servers() -> None:
    waits = Waits(leader())
    transfer = await waits.blocked(waits.membership.hand_over(5))
    waits.node.core.receive("b", RequestVote(2, 2, 1, transfer=True))
    waits.membership.peer_lost("b")
    assert not await waits.has_ended(transfer), "c may still win, with this server's vote"
    waits.membership.peer_lost("c")
    with pytest.raises(TransferFailed, match="no other voter is connected"):
        await waits.result(transfer)


async def test_a_writes_duration_counts_from_its_proposal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftstate.replica.pending_writes._COMMIT", durations := Mock())
    pending = PendingWrites(lambda: 12)
    write = asyncio.get_running_loop().create_future()
    pending.add(write, deadline=15, timeout_s=5)
    pending.remove(write)
    pending.stop()
    durations.observe.assert_called_once_with(2)
