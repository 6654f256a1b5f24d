"""Scripted Raft core scenarios: cases that random simulation rarely hits, and those that pysyncobj 0.3.17 gets wrong
(docs/design/raft.md).
"""

from typing import Any

import pytest

from raftstate.errors import MembershipRefused, NotLeader, TooBusy
from raftstate.raft.core import Member, Members
from raftstate.raft.messages import (
    AppendEntries,
    AppendReply,
    BadMessage,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    PreVote,
    PreVoteReply,
    RequestVote,
    TimeoutNow,
    VoteReply,
    decode_message,
    encode_message,
)
from raftstate.replica.read_barriers import contact_ms
from tests.support.raft.memory import MemoryLog
from tests.unit.raftstate.raft.support_core import CONFIG, THREE, Lone, entries


def test_only_conflicting_entries_are_removed() -> None:
    node = Lone()
    node.core.receive("b", AppendEntries(1, 1, 0, 2, 0, entries(1, 1, 1)))
    node.core.receive("c", AppendEntries(2, 1, 0, 2, 0, entries(1, 2)))
    assert [node.core.term_at(index) for index in range(2, 5)] == [1, 2, None]


def test_commit_stays_within_what_is_known_to_match() -> None:
    node = Lone()
    node.core.receive("b", AppendEntries(1, 1, 0, 0, 0, entries(1, 1, 1)))
    # A new leader whose log may differ behind index 2 has committed up to 4.
    node.core.receive("c", AppendEntries(2, 2, 1, 4, 0))
    assert node.core.commit == 2


@pytest.mark.parametrize(
    "late",
    [Heartbeat(1, 0, 99), AppendEntries(1, 1, 0, 0, 99), InstallSnapshot(1, 5, 1, b"", 0, False, 99, b"")],
    ids=lambda message: type(message).__name__,
)
def test_the_reply_to_a_message_of_the_leaders_older_term_confirms_no_read(late: Message) -> None:
    leader = Lone()
    leader.core.receive("c", HeartbeatReply(1, 0))
    leader.lead()
    leader.sync()
    leader.core.receive("b", AppendReply(leader.core.term, 0, True, leader.core.last_index))
    follower = Lone()
    follower.core.receive("c", HeartbeatReply(leader.core.term, 0))
    follower.core.receive("c", late)
    ((_, reply),) = follower.out()

    reads: list[int | None] = []
    leader.core.read(lease=False, done=reads.append)
    heartbeat = next(message for _, message in reversed(leader.out()) if isinstance(message, Heartbeat))
    leader.core.receive("b", reply)
    assert not reads
    assert not leader.core.lease_valid()
    leader.core.receive("b", HeartbeatReply(heartbeat.term, heartbeat.round))
    assert reads == [leader.core.commit]


def test_a_returning_server_deposes_no_one() -> None:
    """Cut off for long, it asks first, so neither its own term nor anyone's has grown."""
    node = Lone()
    term = node.core.term
    for _ in range(10):
        node.now += 2
        node.core.tick()
    assert node.core.term == term
    assert {type(message) for _, message in node.out()} == {PreVote}


def test_a_restarted_server_keeps_the_promise_it_may_have_given() -> None:
    log = MemoryLog()
    first = Lone(log=log)
    first.core.receive("b", Heartbeat(1, 0, 1))
    second = Lone(log=log)
    second.core.receive("c", RequestVote(2, 9, 1))
    assert second.out() == []
    second.now += CONFIG.election_timeout_min_s
    second.core.receive("c", RequestVote(2, 9, 1))
    assert second.out() == [("c", VoteReply(2, True))]


def test_the_lease_ends_before_any_other_can_be_elected() -> None:
    node = Lone()
    node.lead()
    asked = node.now
    round_ = max(message.round for _, message in node.sent(Heartbeat))
    node.core.receive("b", AppendReply(node.core.term, 0, True, node.core.last_index))
    node.now += 0.1
    node.core.receive("b", HeartbeatReply(node.core.term, round_))
    assert node.core.lease_valid()
    # It counts from when the round began, not from when the answer came.
    node.now = asked + CONFIG.lease_s + 0.001
    assert not node.core.lease_valid()
    assert CONFIG.lease_s < CONFIG.election_timeout_min_s


def test_a_transfer_gives_up_the_lease_permanently() -> None:
    node = Lone()
    node.lead()
    round_ = max(message.round for _, message in node.sent(Heartbeat))
    node.core.receive("b", AppendReply(node.core.term, round_, True, node.core.last_index))
    node.out()
    assert node.core.lease_valid()
    node.core.transfer("b", lambda _error: None)
    assert [peer for peer, _ in node.sent(TimeoutNow)] == ["b"]
    assert not node.core.lease_valid()
    with pytest.raises(TooBusy):
        node.core.propose(b"w", lambda _value, _error: None)


def test_a_leader_without_a_quorum_steps_down_within_one_election_timeout() -> None:
    node = Lone()
    node.lead()
    lost: list[Any] = []
    node.core.propose(b"w", lambda value, error: lost.append(error))
    heard = node.now
    while node.core.is_leader and node.now < heard + 5:
        node.now += 0.05
        node.core.tick()
    assert node.now - heard <= CONFIG.election_timeout_max_s + 0.1
    assert "leadership was lost" in str(lost[0])
    with pytest.raises(NotLeader):
        node.core.propose(b"w", lambda _value, _error: None)


def test_a_deposed_leaders_last_contact_is_that_with_its_quorum() -> None:
    node = Lone()
    node.lead()
    node.now += 0.2
    node.core.receive("c", HeartbeatReply(node.core.term, 0))
    node.now += 3.0
    node.core.tick()
    assert (node.core.is_leader, contact_ms(node.core, node.now)) == (False, pytest.approx(3000, abs=1))


def test_a_leader_knows_whose_connection_broke_until_they_answer() -> None:
    node = Lone()
    node.lead()
    node.now += 0.2
    node.core.peer_lost("c")
    assert (node.core.disconnected(), round(node.core.last_contact_s()["c"], 3)) == ({"c"}, 0.2)
    node.core.receive("c", HeartbeatReply(node.core.term, 0))
    assert (node.core.disconnected(), node.core.last_contact_s()["c"]) == (frozenset(), 0.0)


def test_reads_wait_for_the_leaders_own_entry_and_a_later_heartbeat_round() -> None:
    node = Lone()
    node.lead()
    answers: list[int | None] = []
    round_ = max(message.round for _, message in node.sent(Heartbeat))
    node.core.read(lease=True, done=answers.append)
    node.core.receive("b", HeartbeatReply(node.core.term, round_))
    assert answers == []
    node.core.receive("b", AppendReply(node.core.term, round_, True, node.core.last_index))
    later = max(message.round for _, message in node.sent(Heartbeat))
    assert later > round_
    node.core.receive("b", HeartbeatReply(node.core.term, round_))
    assert answers == []
    node.core.receive("b", HeartbeatReply(node.core.term, later))
    assert answers == [node.core.commit]


def test_membership_changes_one_at_a_time() -> None:
    node = Lone()
    node.lead()
    with pytest.raises(MembershipRefused, match="in progress"):
        node.core.change_members(lambda members: members.without("c"), lambda _value, _error: None)
    node.core.receive("b", AppendReply(node.core.term, 0, True, node.core.last_index))
    with pytest.raises(MembershipRefused, match="one voter"):
        node.core.change_members(lambda members: members.without("b").without("c"), lambda _value, _error: None)
    node.core.change_members(lambda members: members.without("c"), lambda _value, _error: None)
    with pytest.raises(MembershipRefused, match="in progress"):
        node.core.change_members(lambda members: members.without("b"), lambda _value, _error: None)


def test_the_last_voter_cannot_be_removed() -> None:
    assert "needs a voter" in str(Members.of([Member("a")]).step_error(Members()))


def test_a_truncated_membership_change_no_longer_applies() -> None:
    node = Lone()
    node.lead()
    node.core.receive("b", AppendReply(node.core.term, 0, True, node.core.last_index))
    node.sync()
    node.out()
    committed = node.core.last_index
    node.core.change_members(lambda members: members.put(Member("d", "d", False)), lambda _value, _error: None)
    assert node.core.members.get("d") is not None
    node.core.receive("c", AppendEntries(9, committed, node.core.term, 0, 0, entries(9)))
    assert node.core.members == THREE


@pytest.mark.parametrize(
    "message",
    [
        PreVote(1, 2, 3),
        PreVoteReply(1, True),
        RequestVote(4, 5, 6, True),
        VoteReply(1, False),
        Heartbeat(1, 2, 3),
        HeartbeatReply(1, 2),
        AppendEntries(1, 2, 3, 4, 5, ((1, b"\x00x"), (2, b"\x01"))),
        AppendReply(1, 2, False, 0, 3, 4, 5),
        TimeoutNow(7),
    ],
)
def test_messages_survive_the_wire(message: Message) -> None:
    assert decode_message(encode_message(message)) == message


@pytest.mark.parametrize(
    "data", [b"", b"\x80", b"\x92\x05\x01", b"\x94\x05\xff\x01\x01", b"\x91" * 5000, b"cos\nsystem\n"]
)
def test_bad_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(BadMessage, match="same version"):
        decode_message(data)
