"""What a follower stores, applies and replies."""

from collections.abc import Callable
from unittest.mock import Mock, call

import pytest

from raftstate.errors import RaftError
from raftstate.raft.core import RaftCore
from raftstate.raft.messages import (
    NO_ROUND,
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    SnapshotReply,
    StallNotice,
)
from raftstate.raft.pysyncobj_adapter import CLUSTER_ID, RESTORE
from raftstate.raft.restore import BEGIN, END, PART, PART_BYTES, LogRestore, parts_of
from tests.unit.raftstate.raft.support_core import entries
from tests.unit.raftstate.raft.support_roles import HEARTBEAT_S, INSTANT_S, TIMEOUT_S, follower


def test_a_stale_leader_learns_the_term_and_gets_nothing_confirmed() -> None:
    node = follower(2)
    node.core.receive("c", AppendEntries(1, 1, 0, 0, 7, entries(1)))
    node.core.receive("c", InstallSnapshot(1, 9, 1, b"", 0, True, 7, b""))
    assert node.sent_to("c") == [AppendReply(2, NO_ROUND, False, 0), SnapshotReply(2, 9, 0, False, NO_ROUND)]


@pytest.mark.parametrize(
    ("previous", "commit", "hint"),
    [
        ((9, 3), 0, (6, 3)),
        ((6, 4), 0, (5, 3)),
        ((6, 2), 0, (3, 1)),
        ((5, 1), 0, (3, 1)),
        ((6, 2), 4, (4, 3)),
        ((3, 0), 0, (1, 0)),
    ],
)
def test_a_rejection_names_the_last_entry_that_may_match(previous: tuple, commit: int, hint: tuple) -> None:
    node = follower(1, 1, 3, 3, 3, commit=commit)
    node.core.receive("c", AppendEntries(4, *previous, 0, 7))
    assert node.sent_to("c") == [AppendReply(4, 7, False, 0, previous[0], *hint)]


def test_compacted_entries_count_as_matching() -> None:
    node = follower(1, 1, 1, 1, commit=4, trailing_entries=0)
    node.out()
    node.core.compact(4)
    node.core.receive("b", AppendEntries(1, 1, 0, 4, 7, entries(1)))
    assert node.sent_to("b") == [AppendReply(1, 7, True, 4)]
    node.core.receive("b", AppendEntries(1, 4, 0, 4, 7))
    assert node.sent_to("b") == [AppendReply(1, 7, False, 0, 4, 4, 1)], "the first record still has its term"
    assert [len(node.core.entries(start, 9)) for start in (3, 4, 5)] == [0, 2, 1]


def test_a_repeated_append_commits_up_to_its_own_end() -> None:
    node = follower(1, 1, 1, 1)
    node.core.receive("b", AppendEntries(1, 1, 0, 5, 0, entries(1, 1, 1)))
    assert (node.core.commit, node.core.last_index) == (4, 5)


def test_a_cluster_id_ends_with_its_own_entry_and_no_later_one() -> None:
    node = follower()
    node.core.receive("b", AppendEntries(1, 1, 0, 0, 0, ((1, CLUSTER_ID + b"blue"), *entries(1))))
    node.core.receive("c", AppendEntries(2, 2, 1, 0, 0, entries(2)))
    assert node.core.cluster_id == "blue"
    node.core.receive("b", AppendEntries(3, 1, 0, 0, 0, entries(3)))
    assert node.core.cluster_id == ""


@pytest.mark.parametrize(
    ("limit", "steps"),
    [
        ({"apply_batch": 2}, [3, 4]),
        ({"apply_bytes": 6}, [3, 4]),
        ({"apply_bytes": 5}, [2, 3, 4]),
        ({"apply_bytes": 1}, [2, 3, 4]),
    ],
)
def test_entries_are_applied_in_bounded_steps(limit: dict[str, int], steps: list[int]) -> None:
    node = follower(1, 1, 1, commit=1, **limit)  # of three bytes each
    node.out()
    node.core.receive("b", Heartbeat(1, 4, 1))
    for index in steps:
        assert (node.core.apply_committed(), node.core.applied) == (index < 4, index)
    assert not node.core.apply_committed()


def test_a_follower_is_caught_up_with_the_first_commit_of_the_leaders_term() -> None:
    node = follower(1, 2, 2, commit=2)
    node.out()
    assert not node.core.caught_up
    node.core.receive("b", Heartbeat(2, 3, 1))
    assert not node.core.caught_up
    node.out()
    node.core.receive("b", Heartbeat(2, 4, 2))
    assert node.core.caught_up


@pytest.mark.parametrize(
    "sign",
    [
        lambda core: core.receive_part("b"),
        lambda core: core.receive("b", AppendEntries(1, 1, 0, 0, 0)),
        lambda core: core.receive("b", StallNotice(1, leads=True)),
    ],
    ids=["part of a message", "append", "stall notice"],
)
def test_any_sign_of_the_leader_stands_in_for_late_heartbeats(sign: Callable[[RaftCore], None]) -> None:
    node = follower()
    for wait_s, replies in ((2 * HEARTBEAT_S, []), (INSTANT_S, [("b", HeartbeatReply(1, NO_ROUND))])) * 2:
        node.now += wait_s
        sign(node.core)
        assert (node.sent(HeartbeatReply), node.sleep_s) == (replies, TIMEOUT_S)


def test_a_state_machine_without_restores_stops_at_one() -> None:
    node = follower()
    node.core.receive("b", AppendEntries(1, 1, 0, 2, 0, ((1, RESTORE + BEGIN),)))
    with pytest.raises(RaftError, match="backup"):
        node.out()


@pytest.mark.parametrize(("size", "parts"), [(0, 1), (PART_BYTES, 1), (PART_BYTES + 1, 2)])
def test_a_restore_joins_the_parts_of_each_chunk_and_ends_once(size: int, parts: int) -> None:
    state = Mock()
    restore = LogRestore(lambda: state, state.replaced)
    chunk = b"x" * size
    assert len(parts_of(chunk)) == parts
    for payload in (BEGIN, PART + b"\x00abandoned", BEGIN, *parts_of(chunk), *parts_of(b"next")):
        assert restore.apply(5, 1, payload) is False
    assert restore.in_progress(1)
    assert [restore.apply(9, term, END + b"note") for term in (2, 1, 1)] == [False, True, False]
    assert state.mock_calls == [
        call.feed(chunk),
        call.feed(b"next"),
        call.finish(at=9, note=b"note"),
        call.replaced(state.finish.return_value),
    ]
    restore.apply(10, 1, BEGIN)
    assert not restore.in_progress(2)


def test_an_append_tells_a_started_follower_the_commit_too() -> None:
    node = follower(1, commit=2)
    node.out()
    assert node.core.caught_up


def test_the_same_leader_is_followed_into_a_newer_term_and_refused_in_an_older_one() -> None:
    node = follower(1)
    node.core.receive("b", AppendEntries(3, 2, 1, 0, 7))
    node.core.receive("b", AppendEntries(2, 2, 1, 0, 7, entries(2)))
    assert node.sent_to("b") == [AppendReply(3, NO_ROUND, False, 0), AppendReply(3, 7, True, 2)]


@pytest.mark.parametrize(("cost_s", "steps"), [(0.001, [4]), (0.015, [3, 4]), (1.0, [2, 3, 4])])
def test_costly_entries_are_applied_in_slices_of_time(
    cost_s: float, steps: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def apply(index: int, data: bytes) -> None:
        node.now += cost_s

    node = follower(1, 1, 1, commit=1)
    node.out()
    monkeypatch.setattr(node.core, "_apply", apply)
    node.core.receive("b", Heartbeat(1, 4, 1))
    for index in steps:
        assert (node.core.apply_committed(), node.core.applied) == (index < 4, index)
