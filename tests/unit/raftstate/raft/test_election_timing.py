"""The exact moments at which a server campaigns, supports another candidate, or stops leading."""

from collections.abc import Callable
from typing import Any

import pytest

from raftstate.raft.core import Member, Members, RaftConfig
from raftstate.raft.membership import CommittedMembers
from raftstate.raft.messages import (
    NO_ROUND,
    Heartbeat,
    HeartbeatReply,
    PreVote,
    PreVoteReply,
    RequestVote,
    StallNotice,
    TimeoutNow,
    VoteReply,
)
from raftstate.raft.stalls import STALL_S_MAX, UNCOMMITTED_S_MAX, StallPlan
from tests.unit.raftstate.raft.support_core import FIVE, THREE
from tests.unit.raftstate.raft.support_roles import (
    HEARTBEAT_S,
    INSTANT_S,
    TIMEOUT_MAX_S,
    TIMEOUT_MIN_S,
    TIMEOUT_S,
    Server,
    follower,
    leader,
    new_leader,
)


def supports_a_candidate(node: Server) -> bool:
    node.core.receive("c", PreVote(node.core.term + 1, 99, 99))
    return any(reply.granted for _, reply in node.sent(PreVoteReply))


def test_timings_must_leave_room_for_two_heartbeats_and_a_random_timeout() -> None:
    RaftConfig(0.24, 0.5, 0.51)
    for timings in ((0, 0.5, 1), (0.25, 0.5, 1), (0.1, 0.5, 0.5)):
        with pytest.raises(ValueError, match="raft timings"):
            RaftConfig(*timings)


def test_a_restarted_server_waits_longer_than_a_new_one() -> None:
    assert Server().sleep_s == 3 * HEARTBEAT_S
    node = follower(1)
    node.start()
    assert node.sleep_s == TIMEOUT_MIN_S + HEARTBEAT_S
    alone = Server(Members.of([Member("a")]), lone_restart_wait_s=2)
    assert alone.sleep_s == 0
    alone.lead()
    alone.start()
    assert alone.sleep_s == 2


@pytest.mark.parametrize("late_s", [0, HEARTBEAT_S])
def test_a_follower_forgets_its_leader_and_asks_for_votes_at_its_timeout(late_s: float) -> None:
    node = follower(1)
    node.wait(TIMEOUT_S - INSTANT_S)
    assert (node.out(), node.core.leader) == ([], "b")
    node.wait(INSTANT_S + late_s)
    assert (node.sent_to("c"), node.core.leader, node.sleep_s) == ([PreVote(2, 2, 1)], None, TIMEOUT_S)
    node.now += HEARTBEAT_S
    node.core.receive("c", PreVoteReply(2, True))
    assert (node.sent_to("c"), node.sleep_s) == ([RequestVote(2, 2, 1, transfer=False)], TIMEOUT_S)


def test_a_server_that_was_stopped_listens_once_before_it_campaigns() -> None:
    node = follower(1)
    node.start()
    for _ in range(2):
        node.wait(5)
        assert (node.sent(PreVote), node.sleep_s) == ([], 1.5 * HEARTBEAT_S)
        node.wait(5)
        assert node.sent(PreVote)
        node.core.receive("b", Heartbeat(1, 0, 1))


@pytest.mark.parametrize(
    "news", [Heartbeat(1, 0, 1), RequestVote(1, 9, 1), PreVoteReply(2, False), VoteReply(2, False)]
)
def test_a_pre_vote_ends_with_a_leader_a_vote_or_a_newer_term(news: Any) -> None:
    node = follower(1)
    node.wait(TIMEOUT_S)
    node.core.receive("b", news)
    node.core.receive("c", PreVoteReply(news.term + 1, True))
    assert (node.core.term, node.sent(RequestVote)) == (news.term, [])


def test_a_refusal_in_its_own_term_does_not_depose_a_leader() -> None:
    node = leader()
    node.core.receive("c", PreVoteReply(1, False))
    node.core.receive("c", VoteReply(1, False))
    assert node.core.is_leader


def test_granting_a_vote_or_stepping_down_restarts_the_timeout() -> None:
    voter = follower(1)
    voter.now += TIMEOUT_MIN_S
    voter.core.receive("c", RequestVote(2, 9, 1))
    deposed = leader()
    deposed.core.receive("c", HeartbeatReply(2, NO_ROUND))
    assert (voter.sleep_s, deposed.sleep_s) == (TIMEOUT_S, TIMEOUT_S)


def test_refusing_a_vote_does_not_restart_the_timeout() -> None:
    voter = follower(1)
    voter.now += TIMEOUT_MIN_S
    voter.core.receive("c", RequestVote(2, 1, 0))
    assert (voter.core.term, voter.sleep_s) == (2, TIMEOUT_S - TIMEOUT_MIN_S)


@pytest.mark.parametrize(("index", "members", "campaigns"), [(2, FIVE, False), (1, FIVE, True), (2, THREE, True)])
def test_a_server_whose_log_lacks_a_known_membership_does_not_campaign(
    index: int, members: Members, campaigns: bool
) -> None:
    node = follower(1)
    node.core.seen_members = CommittedMembers("", index, members)
    node.wait(TIMEOUT_S)
    assert (bool(node.sent(PreVote)), node.core.leader, node.sleep_s) == (campaigns, None, TIMEOUT_S)


@pytest.mark.parametrize("sign", [Heartbeat(1, 0, 1), StallNotice(1, leads=True)])
def test_a_sign_of_the_leader_binds_a_voter_for_the_shortest_timeout(sign: Any) -> None:
    node = follower(1)
    node.wait(TIMEOUT_S)
    node.now += STALL_S_MAX - TIMEOUT_S
    node.core.receive("b", sign)
    assert node.core.leader == "b"
    node.now += TIMEOUT_MIN_S - INSTANT_S
    assert not supports_a_candidate(node)
    node.now += INSTANT_S
    assert supports_a_candidate(node)


def test_other_notices_and_overlong_stalls_bind_no_voter() -> None:
    node = follower(2)
    node.now += STALL_S_MAX
    node.core.receive("b", StallNotice(1, leads=True))
    node.core.receive("c", StallNotice(2, leads=False))
    node.core.receive_part("c")
    node.now += INSTANT_S
    node.core.receive("b", StallNotice(2, leads=True))
    assert supports_a_candidate(node)


def test_notices_are_planned_for_the_servers_that_wait_for_this_one() -> None:
    assert Server().core.plan_for_stall() is None
    for node, leads, peers in ((follower(), False, ("b",)), (leader(), True, ("b", "c"))):
        times = (node.now + 1.5 * HEARTBEAT_S, node.now + STALL_S_MAX)
        assert node.core.plan_for_stall() == StallPlan(StallNotice(1, leads), peers, *times)


def test_a_leader_remembers_the_longest_recent_stall_of_a_follower() -> None:
    node = leader()
    assert node.core.follower_stall_s() == 0
    for peer, stall_s in (("b", 2), ("b", 2), ("c", 1)):
        node.hear(peer)
        node.now += stall_s
        node.core.receive(peer, StallNotice(1, leads=False))
    node.now += STALL_S_MAX - 1
    assert node.core.follower_stall_s() == 2
    node.now += INSTANT_S
    assert node.core.follower_stall_s() == 0


def assert_leads_for(node: Server, seconds: float) -> None:
    node.wait(seconds)
    assert node.core.is_leader
    node.wait(INSTANT_S)
    assert not node.core.is_leader


def test_a_part_of_a_message_keeps_a_leader_but_is_no_contact_with_its_quorum() -> None:
    node = leader()
    heard_at = node.now
    node.now += 0.5
    node.core.receive_part("b")
    assert_leads_for(node, TIMEOUT_MAX_S)
    assert node.core.led_until == heard_at


@pytest.mark.parametrize(("replies", "extra_s"), [("", 2), ("b", 0)])
def test_only_the_first_replies_may_take_as_long_as_the_votes(replies: str, extra_s: float) -> None:
    node = follower(1)
    node.core.receive("b", TimeoutNow(1))
    node.sync()
    node.now += 2
    node.core.receive("b", VoteReply(2, True))
    node.hear(replies, 1)
    assert_leads_for(node, TIMEOUT_MAX_S + extra_s)


def test_a_leader_outlasts_three_of_its_own_stalls_without_a_reply() -> None:
    node = leader()
    node.core.stall_notice_sent_at = lambda: node.now - TIMEOUT_MAX_S
    node.wait(2)
    node.hear("b")
    node.wait(2)
    node.wait(2)
    assert_leads_for(node, 2)


@pytest.mark.parametrize(
    ("peer", "index", "excused_s"), [("c", 3, STALL_S_MAX), ("c", 2, 1), ("c", 4, 1), ("d", 3, 1)]
)
def test_only_a_voter_that_is_catching_up_excuses_a_late_commit(peer: str, index: int, excused_s: float) -> None:
    node = leader(THREE.put(Member("d", "d", voter=False)))
    node.write(b"x", b"y", b"z")
    node.acknowledge("b", 4)
    node.now += UNCOMMITTED_S_MAX - 1
    node.acknowledge(peer, index)
    assert node.core.plan_for_stall().end_at == node.now + excused_s


def test_a_new_leader_has_the_whole_time_for_its_first_commit() -> None:
    node = new_leader()
    node.now += UNCOMMITTED_S_MAX - 1
    assert node.core.plan_for_stall().end_at == node.now + 1


def test_notices_stop_counting_at_the_moment_that_a_commit_is_due() -> None:
    node = leader()
    node.write(b"x")
    node.now += UNCOMMITTED_S_MAX - INSTANT_S
    node.core.receive("b", StallNotice(1, leads=False))
    assert_leads_for(node, 0)


def test_the_multiplier_stretches_the_waits_of_a_follower_and_of_an_outranked_candidate() -> None:
    node = follower(1)
    node.core.timeout_multiplier = lambda: 2
    node.core.receive("b", Heartbeat(1, 0, 1))
    assert node.sleep_s == 2 * TIMEOUT_S
    node.core.receive("b", TimeoutNow(1))
    node.core.receive("c", RequestVote(2, 9, 1))
    assert node.sleep_s == 2 * (TIMEOUT_S + TIMEOUT_MAX_S)


def test_an_outranked_candidate_ignores_a_late_reply_to_its_pre_vote() -> None:
    node = follower(1)
    node.core.receive("b", TimeoutNow(1))
    node.sync()
    node.wait(node.sleep_s)
    assert PreVote(3, 2, 1) in node.sent_to("b")
    node.core.receive("c", RequestVote(2, 9, 1))
    node.core.receive("b", PreVoteReply(3, True))
    assert node.core.term == 2


@pytest.mark.parametrize("start", [Server, follower, leader])
def test_the_first_term_without_a_leader_has_the_plain_timeout_and_the_second_twice_that(
    start: Callable[[], Server],
) -> None:
    node = start()
    for factor in (1, 2):
        node.core.receive("b", VoteReply(node.core.term + 1, False))
        node.sync()
        assert node.sleep_s == factor * TIMEOUT_S
