"""Stall notices keep a leader in office only while it has nothing to commit, or still makes progress."""

import pytest

from raftstate.raft.messages import AppendReply, StallNotice
from raftstate.raft.stalls import STALL_S_MAX, UNCOMMITTED_S_MAX
from tests.unit.raftstate.raft.support_core import CONFIG, Lone


def idle_leader() -> Lone:
    node = Lone()
    node.lead()
    commit(node, node.core.last_index)
    return node


def propose(node: Lone) -> int:
    index = node.core.propose(b"write", lambda _value, _error: None)
    node.sync()
    return index


def commit(node: Lone, index: int) -> None:
    node.core.receive("b", AppendReply(node.core.term, 0, True, index))
    assert node.core.commit == index


def excused_s(node: Lone) -> float:
    """Return for how long the server would send notices if it stalled now."""
    plan = node.core.plan_for_stall()
    assert plan is not None
    return plan.end_at - node.now


def leads_after(node: Lone, seconds: float) -> bool:
    """Let time pass in which the leader receives nothing but the notices of one follower."""
    until = node.now + seconds
    while node.now < until and node.core.is_leader:
        node.now += CONFIG.heartbeat_s
        node.core.receive("b", StallNotice(node.core.term, leads=False))
        node.core.tick()
    return node.core.is_leader


def test_a_leader_plans_notices_only_until_its_next_commit_is_due() -> None:
    node = idle_leader()
    node.now += 2 * UNCOMMITTED_S_MAX
    assert excused_s(node) == pytest.approx(STALL_S_MAX)
    first = propose(node)
    assert excused_s(node) == pytest.approx(STALL_S_MAX), "the idle time does not count"
    node.now += UNCOMMITTED_S_MAX - 1
    propose(node)
    assert excused_s(node) == pytest.approx(1), "a further write does not extend the time"
    commit(node, first)
    assert excused_s(node) == pytest.approx(STALL_S_MAX), "a commit does"


def test_a_leader_heeds_notices_only_until_its_next_commit_is_due() -> None:
    node = idle_leader()
    assert leads_after(node, 2 * UNCOMMITTED_S_MAX)
    propose(node)
    assert leads_after(node, UNCOMMITTED_S_MAX - 0.5)
    assert not leads_after(node, 1)
