"""When a leader promotes a learner, leaves the cluster, or transfers its leadership."""

import pytest

from raftstate.errors import TooBusy, TransferFailed
from raftstate.raft.core import Member, Members
from raftstate.raft.messages import RequestVote, TimeoutNow
from tests.unit.raftstate.raft.support_core import THREE
from tests.unit.raftstate.raft.support_roles import (
    HEARTBEAT_S,
    INSTANT_S,
    TIMEOUT_MAX_S,
    TIMEOUT_MIN_S,
    Server,
    follower,
    leader,
)

WITH_LEARNER = THREE.put(Member("d", "d", voter=False))


def is_promoted(node: Server, after_s: float = HEARTBEAT_S, hearing: str = "bd") -> bool:
    node.wait(after_s, hearing)
    return "d" in node.core.members.voters


def test_a_learner_is_promoted_within_the_allowed_lag() -> None:
    node = leader(WITH_LEARNER, learner_lag_max=2)
    assert not is_promoted(node), "it has acknowledged nothing"
    node.write(b"x", b"y", b"z")
    node.acknowledge("b")
    node.acknowledge("d", 2)
    assert not is_promoted(node)
    node.acknowledge("d", 3)
    node.core.peer_lost("d")
    assert not is_promoted(node), "it may return with less"
    node.acknowledge("d")
    node.write(b"x", b"y")
    node.acknowledge("b")
    assert is_promoted(node)


@pytest.mark.parametrize(("silent_s", "remaining_s"), [(TIMEOUT_MAX_S, 2), (TIMEOUT_MAX_S + INSTANT_S, 4)])
def test_silence_restarts_a_learners_stabilization(silent_s: float, remaining_s: float) -> None:
    node = leader(WITH_LEARNER)
    node.core.stabilization_s = lambda: 4
    node.acknowledge("d")
    assert not is_promoted(node)
    assert not is_promoted(node, silent_s, hearing="b")
    assert not is_promoted(node, 1)
    assert not is_promoted(node, remaining_s - HEARTBEAT_S)
    assert is_promoted(node)


def test_learners_are_promoted_one_at_a_time_and_a_slow_one_holds_up_no_other() -> None:
    node = leader(Members.of([*THREE.all, *(Member(name, name, voter=False) for name in "def")]))
    node.acknowledge("ef")
    for _ in range(2):
        node.wait(HEARTBEAT_S)
        assert node.core.members.voters == tuple("abce")
    node.acknowledge("bce")
    node.wait(HEARTBEAT_S)
    assert node.core.members.voters == tuple("abcef")


def test_a_leader_that_removes_itself_leads_until_that_is_committed() -> None:
    node = leader()
    node.write(b"x")
    node.core.change_members(lambda members: members.without("a"), node.done)
    node.sync()
    node.acknowledge("b")
    node.acknowledge("c", 3)
    node.out()
    assert (node.core.applied, node.core.is_leader) == (3, True)
    node.acknowledge("c")
    node.out()
    assert not node.core.is_leader


def test_a_transfer_needs_another_voter_and_excludes_all_other_changes() -> None:
    node = leader(WITH_LEARNER)
    for target in ("a", "d", "unknown"):
        with pytest.raises(TransferFailed, match=f"no other voter {target}:"):
            node.core.transfer(target, node.outcomes.append)
    assert not node.core.transferring
    node.core.transfer("b", node.outcomes.append)
    assert node.core.transferring
    with pytest.raises(TransferFailed, match="already"):
        node.core.transfer("c", node.outcomes.append)
    with pytest.raises(TooBusy):
        node.write(b"x")
    node.acknowledge("d")
    assert not is_promoted(node)


@pytest.mark.parametrize(("silent_s", "target"), [(3 * HEARTBEAT_S - INSTANT_S, "c"), (3 * HEARTBEAT_S, "b")])
def test_the_default_target_is_the_responsive_voter_with_the_longest_log(silent_s: float, target: str) -> None:
    node = leader()
    node.write(b"x")
    node.acknowledge("c")
    node.wait(silent_s, hearing="b")
    node.core.transfer(None, node.outcomes.append)
    node.acknowledge("b")
    assert node.sent(TimeoutNow) == [(target, TimeoutNow(1))]


@pytest.mark.parametrize(("lost", "target"), [("b", "c"), ("c", "b"), ("bc", "b")])
def test_a_voter_whose_connection_is_closed_is_the_last_choice(lost: str, target: str) -> None:
    node = leader()
    node.acknowledge("bc")
    for peer in lost:
        node.core.peer_lost(peer)
    node.core.transfer(None, node.outcomes.append)
    node.acknowledge(lost)
    assert node.sent(TimeoutNow) == [(target, TimeoutNow(1))]


def test_the_target_is_asked_once_when_it_has_the_whole_log() -> None:
    node = leader()
    node.write(b"x")
    node.core.transfer("c", node.outcomes.append)
    node.acknowledge("b")
    assert node.sent(TimeoutNow) == []
    node.acknowledge("cc")
    assert node.sent(TimeoutNow) == [("c", TimeoutNow(1))]
    node.core.receive("c", RequestVote(2, 3, 1, transfer=True))
    assert (node.outcomes, node.core.transferring) == ([b"x", None], False)
    node.lead()
    node.acknowledge("b")
    node.hear("b", 1)
    assert node.core.lease_valid(), "it was given up only for that term"


def test_a_transfer_fails_two_timeouts_after_the_last_commit_and_can_be_repeated() -> None:
    node = leader()
    node.write(b"x")
    node.core.transfer("c", node.outcomes.append)
    node.wait(3, hearing="b")
    node.acknowledge("bc")
    node.out()
    node.wait(2 * TIMEOUT_MIN_S - INSTANT_S, hearing="b")
    assert node.core.transferring
    node.wait(INSTANT_S)
    assert "did not take over" in str(node.outcomes[-1])
    node.core.transfer("b", node.outcomes.append)
    assert node.sent(TimeoutNow) == [("b", TimeoutNow(1))]


def test_a_transfer_fails_if_its_target_is_removed() -> None:
    node = leader()
    node.write(b"x")
    node.core.transfer("c", node.outcomes.append)
    node.core.change_members(lambda members: members.without("c"), node.done)
    node.hear("b")
    assert "no longer a member" in str(node.outcomes[-1])


def test_only_the_current_leader_can_hand_over() -> None:
    node = follower(2)
    node.core.receive("c", TimeoutNow(2))
    node.core.receive("b", TimeoutNow(1))
    assert node.out() == []
    node.core.receive("b", TimeoutNow(2))
    assert node.sent_to("c") == [RequestVote(3, 2, 2, transfer=True)]
