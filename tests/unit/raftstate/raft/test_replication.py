"""What a leader accepts, sends and commits, and when it may serve a read."""

from collections.abc import Callable

import pytest

from raftstate.errors import CommandTooLarge, NotLeader, RolledBack, TooBusy, UnknownOutcome
from raftstate.raft.core import LONE_LEADER_PAUSE_S, Member, Members
from raftstate.raft.messages import NO_ROUND, AppendEntries, AppendReply, Heartbeat, HeartbeatReply, SnapshotReply
from raftstate.raft.restore import BEGIN
from tests.unit.raftstate.raft.support_core import FIVE
from tests.unit.raftstate.raft.support_roles import (
    HEARTBEAT_S,
    INSTANT_S,
    NOTICE_S,
    Server,
    follower,
    leader,
    new_leader,
)

ALONE = Members.of([Member("a", "a")])


def test_a_follower_refuses_all_work_of_a_leader() -> None:
    node = follower(1, commit=2)
    core = node.core
    for attempt in (
        lambda: core.propose(b"x", node.done),
        lambda: core.propose_restore(BEGIN, node.done),
        lambda: core.propose_cluster_id("id", node.done),
        lambda: core.change_members(lambda members: members, node.done),
        lambda: core.transfer("c", node.outcomes.append),
        lambda: core.read_index(node.outcomes.append),
    ):
        with pytest.raises(NotLeader):
            attempt()
    assert (core.last_index, core.noop_index, core.lease_valid(), core.is_idle) == (2, 0, False, False)


def test_a_command_may_have_the_largest_size_but_no_more() -> None:
    node = leader(command_bytes_max=4)
    node.write(b"1234")
    with pytest.raises(CommandTooLarge):
        node.write(b"12345")
    assert node.core.propose(b"12345", node.done, any_size=True) == 4


@pytest.mark.parametrize("limit", [{"proposals_max": 2}, {"proposal_bytes_max": 9}, {"proposal_bytes_max": 13}])
def test_waiting_writes_are_limited_until_they_commit(limit: dict[str, int]) -> None:
    node = leader(**limit)
    for _ in range(2):
        node.write(b"1234", b"5678")  # each takes one more byte in the log
        with pytest.raises(TooBusy):
            node.write(b"late")
        node.acknowledge("b")
        node.out()
    assert node.outcomes == [b"1234", b"5678"] * 2


def test_entries_are_batched_up_to_a_size_and_a_larger_one_goes_alone() -> None:
    node = leader(append_bytes_max=6)
    node.write(b"aa", b"bb", b"cc", b"ddd", b"too large", b"e")
    batches = [[command[1:] for _, command in append.entries] for append in node.sent_to("b")]
    assert batches == [[b"aa", b"bb"], [b"cc"], [b"ddd"], [b"too large"], [b"e"]]


def test_an_acknowledgement_releases_the_entries_that_did_not_fit_in_flight() -> None:
    node = leader(append_bytes_max=3, inflight_bytes_max=6)
    node.write(b"aa", b"bb", b"cc")
    assert [append.prev_index for append in node.sent_to("b")] == [2, 3]
    node.acknowledge("b", 3)
    assert [append.prev_index for append in node.sent_to("b")] == [4]


def test_followers_at_the_same_index_share_one_message() -> None:
    node = leader()
    node.write(b"x")
    (_, first), (_, second) = node.out()
    assert first is second


def test_a_leader_is_idle_only_with_nothing_to_send_or_apply() -> None:
    node = leader()
    for work in (
        lambda: node.write(b"x"),
        lambda: node.acknowledge("b"),
        lambda: node.core.read_index(node.outcomes.append),
        lambda: node.wait(HEARTBEAT_S),
    ):
        assert node.core.is_idle
        work()
        assert not node.core.is_idle
        node.out()


def test_heartbeats_are_sent_once_per_interval() -> None:
    node = leader()
    assert node.sleep_s == HEARTBEAT_S
    node.wait(HEARTBEAT_S - INSTANT_S)
    assert node.out() == []
    node.wait(INSTANT_S)
    assert node.out() == [("b", Heartbeat(1, 2, 3)), ("c", Heartbeat(1, 2, 3))]


def test_each_follower_is_told_of_a_commit_once_and_soon_after_it_has_the_entry() -> None:
    node = leader()
    node.write(b"x")
    node.out()
    for peer in "bc":
        node.acknowledge(peer)
        assert node.sleep_s == NOTICE_S
        node.wait(NOTICE_S - INSTANT_S)
        node.acknowledge(peer)  # a duplicate does not postpone it
        assert node.out() == []
        node.wait(INSTANT_S)
        assert node.out() == [(peer, Heartbeat(1, 3, 2))]
    assert node.sleep_s == HEARTBEAT_S - 2 * NOTICE_S


def test_the_leaders_own_sync_may_complete_the_quorum_and_a_further_append_replaces_the_notice() -> None:
    node = leader()
    node.core.propose(b"x", node.done)
    node.out()
    node.acknowledge("b")
    assert (node.core.commit, node.sleep_s) == (2, HEARTBEAT_S)
    node.sync()
    assert (node.core.commit, node.sleep_s) == (3, NOTICE_S)
    node.write(b"y")
    assert [append.commit for append in node.sent_to("b")] == [3]
    assert node.sleep_s == HEARTBEAT_S


def test_a_heartbeat_replaces_the_notice() -> None:
    node = leader()
    node.write(b"x")
    node.out()
    node.acknowledge("b")
    node.core.read_index(node.outcomes.append)
    assert node.sent_to("b") == [Heartbeat(1, 3, 3)]
    node.wait(NOTICE_S)
    assert node.out() == []


def test_unacknowledged_entries_are_sent_again_only_after_a_rejected_check() -> None:
    node = leader()
    node.write(b"x")
    sent = node.sent_to("b")
    node.hear("bb")
    assert node.out() == []
    node.hear("b")
    assert node.sent_to("b") == [AppendEntries(1, 3, 1, 2, 2)]
    node.core.receive("b", AppendReply(1, 2, False, 0, 3, 2, 1))
    assert node.sent_to("b") == sent


@pytest.mark.parametrize(("hint", "previous"), [((5, 3), 5), ((5, 2), 3), ((4, 1), 3), ((5, 0), 1), ((0, 0), 0)])
def test_a_rejection_skips_the_entries_of_terms_that_the_follower_lacks(hint: tuple[int, int], previous: int) -> None:
    node = follower(1, 1, 3, 3, 3)
    node.lead()
    node.out()
    node.core.receive("c", AppendReply(4, 0, False, 0, 6, *hint))
    assert [append.prev_index for append in node.sent_to("c")] == [previous]


def test_replies_of_a_removed_server_are_ignored() -> None:
    node = leader()
    node.core.change_members(lambda members: members.without("c"), node.done)
    node.sync()
    node.acknowledge("c")
    node.hear("c", 2)
    node.core.receive("c", SnapshotReply(1, 3, 0, True, 2))
    node.core.peer_lost("c")
    assert (node.core.commit, node.core.lag(), node.sent_to("c")) == (2, {"b": 1}, [])


def test_a_leader_reports_each_followers_lag_and_times() -> None:
    node = leader()
    began_at = node.now
    node.write(b"x", b"y")
    node.now += 0.25
    node.hear("b", 2)
    node.acknowledge("b", 3)
    assert node.core.lag() == {"b": 1, "c": 2}
    assert node.core.last_contact_s() == {"b": 0, "c": 0.25}
    node.now += 0.25
    node.hear("b")
    assert node.core.round_trip_s() == {"b": 0.25, "c": 0}
    assert [node.core.replicating(began_at, index) for index in (2, 3, 4)] == [{"a", "b"}, {"a", "b"}, {"a"}]


def test_a_cluster_id_applies_at_once_and_after_a_restart() -> None:
    node = leader()
    node.core.propose_cluster_id("blue", node.done)
    assert node.core.cluster_id == "blue"
    node.start()
    assert node.core.cluster_id == "blue"


def test_the_lease_runs_from_the_start_of_the_newest_confirmed_round() -> None:
    node = new_leader()
    node.acknowledge("b")
    assert not node.core.lease_valid()
    for round_ in (1, 2, 3):
        node.now += 0.375 - INSTANT_S
        node.hear("b", round_)
        assert node.core.lease_valid()
        node.wait(INSTANT_S)
        assert not node.core.lease_valid()


def test_the_lease_needs_a_quorum_and_a_commit_in_this_term() -> None:
    uncommitted = new_leader()
    uncommitted.hear("bc", 1)
    assert not uncommitted.core.lease_valid()
    node = new_leader(FIVE)
    node.acknowledge("bc")
    node.hear("b", 1)
    assert not node.core.lease_valid()
    node.hear("c", 1)
    assert node.core.lease_valid()


def test_a_read_under_the_lease_waits_only_until_every_commit_is_applied() -> None:
    node = leader(apply_batch=1)
    reads: list[int | None] = []
    node.core.read(lease=True, done=reads.append)
    assert reads == [2]
    node.write(b"x", b"y")
    node.acknowledge("b")
    node.core.read(lease=True, done=reads.append)
    node.core.apply_committed()
    assert reads == [2]
    node.core.apply_committed()
    assert reads == [2, 4]


def test_a_read_is_confirmed_only_by_a_round_that_began_after_it() -> None:
    node = leader()
    node.core.read(lease=False, done=node.outcomes.append)
    assert node.sent_to("b") == [Heartbeat(1, 2, 3)]
    node.core.read(lease=False, done=node.outcomes.append)
    assert node.out() == [], "a round is in flight"
    node.wait(HEARTBEAT_S)
    for round_, confirmed in ((2, []), (3, [2]), (4, [2, 2])):
        node.hear("b", round_)
        assert node.outcomes == confirmed


@pytest.mark.parametrize("start", [new_leader, leader])
def test_a_deposed_leader_fails_each_waiting_read_and_write_once(start: Callable[[], Server]) -> None:
    node = start()
    reads: list[int | None] = []
    node.write(b"x")
    for _ in range(2):
        node.core.read(lease=False, done=reads.append)
        node.out()
    node.core.receive("b", HeartbeatReply(2, NO_ROUND))
    assert (reads, node.core.lag(), node.core.led_until) == ([None, None], {}, node.now)
    node.lead()
    node.acknowledge("b")
    node.out()
    node.hear("b", 2)
    assert (reads, [type(outcome) for outcome in node.outcomes]) == ([None, None], [UnknownOutcome])


def test_the_only_server_needs_no_round_and_sleeps_longer() -> None:
    node = leader(ALONE)
    assert node.sleep_s == pytest.approx(HEARTBEAT_S + LONE_LEADER_PAUSE_S)
    node.now += 60
    node.core.read(lease=False, done=node.outcomes.append)
    assert (node.outcomes, node.core.lease_valid(), node.core.plan_for_stall()) == ([2], True, None)


def test_the_only_voter_stops_if_another_server_leads() -> None:
    node = leader(ALONE)
    node.core.receive("b", Heartbeat(0, 0, 1))
    with pytest.raises(RolledBack):
        node.core.receive("b", Heartbeat(1, 0, 1))


def test_a_leader_follows_nobody_in_its_own_term() -> None:
    node = leader()
    node.core.receive("b", Heartbeat(1, 0, 7))
    assert (node.core.is_leader, node.sent_to("b")) == (True, [HeartbeatReply(1, NO_ROUND)])


def test_the_only_server_confirms_its_own_rounds() -> None:
    node = leader(ALONE)
    node.core.change_members(lambda members: members.put(Member("b", "b")), node.done)
    assert node.core.lease_valid()


def test_a_new_member_is_probed_at_the_end_of_the_log_and_counts_as_having_nothing() -> None:
    node = leader()
    node.core.change_members(lambda members: members.put(Member("d", "d")), node.done)
    node.hear("d")
    node.wait(HEARTBEAT_S)
    assert node.sent_to("d") == [AppendEntries(1, 3, 1, 2, 2), Heartbeat(1, 0, 3)]


def test_a_new_term_starts_without_the_notice_of_the_last_one() -> None:
    node = leader()
    node.write(b"x")
    node.acknowledge("b")
    node.core.receive("b", HeartbeatReply(2, NO_ROUND))
    node.lead()
    assert node.sleep_s == HEARTBEAT_S
