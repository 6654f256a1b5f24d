"""Snapshots between servers, chunk by chunk, and the log around them."""

from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from raftstate.errors import JournalDamaged, SnapshotDamaged
from raftstate.raft.install_snapshot import members_dict
from raftstate.raft.membership import Recovery, encode_members
from raftstate.raft.messages import NO_CHUNK, NO_ROUND, AppendReply, InstallSnapshot, SnapshotReply
from raftstate.raft.pysyncobj_adapter import CLUSTER_ID, MEMBERS, NO_OP, prepare_log
from raftstate.raft.restore import BEGIN, LogRestore
from raftstate.raft.stalls import STALL_S_MAX, UNCOMMITTED_S_MAX
from tests.support.raft.memory import MemoryLog, MemoryMeta, MemorySnapshots, MemoryWriter
from tests.unit.raftstate.raft.support_core import FIVE, THREE
from tests.unit.raftstate.raft.support_roles import HEARTBEAT_S, Server, follower, leader

CHUNKS = [b"0", b"1", b"2", b"3", b"4"]


def snapshot(index: int, term: int = 1) -> MemoryMeta:
    return MemoryMeta(index, term, members_dict(THREE), "blue", CHUNKS)


def ahead_of_c(**settings: int) -> Server:
    """A leader that has applied index 6, while `c` is at 2. Each entry has two bytes."""
    node = leader(**settings)
    node.write(b"w", b"x", b"y", b"z")
    node.out()
    node.acknowledge("b")
    node.out()
    return node


def sender(*snapshots: MemoryMeta) -> Server:
    """A leader whose log starts at index 5, and that has just learned that `c` needs more."""
    node = ahead_of_c(snapshot_chunks_inflight=2, trailing_bytes=0)
    node.snapshots.metas += snapshots
    node.core.compact(5)
    node.core.receive("c", AppendReply(1, 2, False, 0, 6, 2, 1))
    return node


def ask(node: Server, chunk: int, round_: int = 2, index: int = 5) -> list[bytes]:
    """Reply that `c` needs this chunk, and return the data that it gets."""
    node.out()
    node.core.receive("c", SnapshotReply(1, index, chunk, False, round_))
    return [message.data for message in node.sent_to("c")]


def test_a_snapshot_is_sent_in_a_window_and_followed_by_the_log() -> None:
    node = sender(snapshot(5))
    assert [message.data for message in node.sent_to("c")] == CHUNKS[:2]
    assert ask(node, 1, index=4) == [], "that is another snapshot"
    assert [ask(node, number) for number in (1, 1, 3, 5)] == [[b"2"], [], [b"3", b"4"], []]
    node.core.receive("c", SnapshotReply(1, 5, 0, True, NO_ROUND))
    assert [append.prev_index for append in node.sent_to("c")] == [5]
    assert (node.core.lag()["c"], node.core.snapshot_wanted) == (1, False)


def test_chunks_are_sent_again_only_if_a_check_shows_that_they_were_lost() -> None:
    node = sender(snapshot(5))
    node.hear("cc")
    ask(node, 1)
    node.hear("cc")
    assert node.out() == []
    node.hear("c")
    assert [(check.chunk, check.last, check.data) for check in node.sent_to("c")] == [(NO_CHUNK, False, b"")]
    node.wait(HEARTBEAT_S)
    assert ask(node, 1, round_=3) == [b"1", b"2"]


def test_a_transfer_continues_wherever_the_follower_is() -> None:
    node = sender(snapshot(5))
    assert ask(node, 3) == CHUNKS[3:]
    ask(node, 4)
    assert ask(node, 1) == CHUNKS[1:3]


@pytest.mark.parametrize(("needed", "log_start", "sent"), [(0, 5, (6, 0)), (1, 5, (5, 1)), (1, 6, (6, 0))])
def test_a_newer_snapshot_takes_over_unless_the_old_one_is_worth_finishing(
    needed: int, log_start: int, sent: tuple
) -> None:
    node = sender(snapshot(5))
    ask(node, 2)
    node.snapshots.metas.append(snapshot(6))
    node.core.compact(log_start)
    node.core.receive("c", SnapshotReply(1, 5, needed, False, 2))
    first = node.sent_to("c")[0]
    assert (first.index, first.chunk) == sent


@pytest.mark.parametrize("stored", [(), (snapshot(4),)])
def test_a_leader_without_a_recent_snapshot_asks_for_one_and_retries_with_the_next_check(stored: tuple) -> None:
    node = sender(*stored)
    assert node.core.snapshot_wanted
    node.snapshots.metas.append(snapshot(6))
    node.core.compact(6)
    node.hear("cc")
    assert (node.out(), node.core.snapshot_wanted) == ([], False)
    node.hear("c")
    assert [message.data for message in node.sent_to("c")] == CHUNKS[:2]


def test_writes_do_not_repeat_the_search_for_a_snapshot_that_a_replicating_follower_needs() -> None:
    node = ahead_of_c(inflight_messages_max=1, trailing_bytes=0)
    node.write(b"1", b"2")
    node.out()
    node.acknowledge("b")
    node.out()
    node.core.compact(8)
    node.acknowledge("c", 6)
    node.out()
    assert node.core.snapshot_wanted
    node.snapshots.latest = Mock(return_value=None)
    node.write(b"3")
    assert (node.sent_to("c"), node.snapshots.latest.call_count) == ([], 0)


@pytest.mark.parametrize("is_done", [False, True])
def test_a_voter_that_stores_chunks_excuses_a_late_commit(is_done: bool) -> None:
    node = sender(snapshot(5))
    node.write(b"late")
    node.now += UNCOMMITTED_S_MAX - 1
    ask(node, 0)
    assert node.core.plan_for_stall().end_at == node.now + 1
    node.core.receive("c", SnapshotReply(1, 5, 1, is_done, 2))
    assert node.core.plan_for_stall().end_at == node.now + STALL_S_MAX


def test_a_check_that_confirms_all_chunks_counts_as_progress() -> None:
    node = sender(snapshot(5))
    node.write(b"late")
    node.hear("ccc")
    node.now += UNCOMMITTED_S_MAX - 1
    assert ask(node, 2, round_=3) == CHUNKS[2:4]
    assert node.core.plan_for_stall().end_at == node.now + STALL_S_MAX


@pytest.mark.parametrize(("snapshot_bytes", "silent_s", "log_start"), [(6, 0, 2), (5, 0, 5), (6, 2, 5)])
def test_the_log_is_kept_for_a_live_follower_unless_the_snapshot_is_smaller(
    snapshot_bytes: int, silent_s: float, log_start: int
) -> None:
    node = ahead_of_c(trailing_bytes=2)
    node.now += silent_s
    node.core.compact(6, snapshot_bytes)
    assert node.core.first_index == log_start


def chunk(number: int, *, last: bool = False, index: int = 3, term: int = 1) -> InstallSnapshot:
    return InstallSnapshot(term, index, term, encode_members(FIVE), number, last, 7, b"%d" % number, "blue")


def needed_after(node: Server, message: InstallSnapshot) -> int:
    node.core.receive("b", message)
    (reply,) = node.sent_to("b")
    assert reply == SnapshotReply(message.term, message.index, reply.next_chunk, False, 7)
    return reply.next_chunk


def test_chunks_are_written_once_and_in_order_and_confirmed_only_when_installed() -> None:
    node = follower(snapshot_chunks_inflight=2)
    assert [needed_after(node, chunk(number)) for number in (1, 0, 0, 3, 2, 1)] == [0, 1, 1, 1, 1, 3]
    assert [needed_after(node, chunk(3, last=True)) for _ in range(2)] == [4, 4]
    node.core.receive("b", chunk(0, index=9))
    assert node.out() == []
    node.core.install.writer.commit()
    assert node.snapshots.metas == [MemoryMeta(3, 1, members_dict(FIVE), "blue", CHUNKS[:4])]
    node.core.installed()
    assert node.core.take_outbox().after_sync == [("b", SnapshotReply(1, 3, 0, True, NO_ROUND))]


@pytest.mark.parametrize(("term", "last_index"), [(1, 4), (2, 3)])
def test_an_installed_snapshot_replaces_all_but_the_entries_that_continue_it(term: int, last_index: int) -> None:
    node = follower(1, 1, 1, commit=2)
    core = node.core
    core.backup = LogRestore(Mock, Mock())
    core.backup.apply(1, 1, BEGIN)
    needed_after(node, chunk(0, last=True, term=term))
    assert node.applied == [], "the state machine is being replaced"
    core.installed()
    assert (core.first_index, core.commit, core.applied, core.last_index) == (3, 3, 3, last_index)
    assert (core.members, core.cluster_id, core.install, core.backup.in_progress(1)) == (FIVE, "blue", None, False)
    assert node.log.getRaftCommitIndex() == 3


def test_only_an_unfinished_snapshot_is_discarded_for_another(monkeypatch: pytest.MonkeyPatch) -> None:
    abort = Mock()
    monkeypatch.setattr(MemoryWriter, "abort", abort)
    node = follower(1, commit=2)
    needed_after(node, chunk(0))
    assert (needed_after(node, chunk(1, index=4)), abort.call_count) == (0, 1)
    needed_after(node, chunk(0))
    node.core.receive("b", chunk(0, index=2))
    assert (node.core.take_outbox().after_sync, abort.call_count) == ([("b", SnapshotReply(1, 2, 0, True, 7))], 2)
    needed_after(node, chunk(0, last=True))
    node.core.installed()
    node.core.receive("b", chunk(0, index=9))
    assert abort.call_count == 2


def test_a_new_log_starts_with_the_members_and_the_cluster_id_or_at_the_snapshot() -> None:
    new, restored = MemoryLog(), MemoryLog()
    prepare_log(new, None, THREE, "blue")
    assert new.list == [(NO_OP, 0, 0), (MEMBERS + encode_members(THREE), 1, 0), (CLUSTER_ID + b"blue", 2, 0)]
    prepare_log(restored, snapshot(5, 2), THREE, "blue")
    assert restored.list == [(NO_OP, 5, 2)]
    new.compact_to(1)
    with pytest.raises(JournalDamaged):
        prepare_log(new, None, THREE)


@pytest.mark.parametrize(
    ("position", "kept"), [((2, 1), (2, 4)), ((4, 1), (2, 4)), ((3, 2), (3, 3)), ((5, 1), (5, 5))]
)
def test_a_restart_discards_a_log_that_does_not_contain_the_snapshots_entry(position: tuple, kept: tuple) -> None:
    node = follower(1, 1, 1)
    node.log.compact_to(2)
    node.snapshots.metas.append(snapshot(*position))
    node.start()
    assert (node.core.first_index, node.core.last_index) == kept
    assert (node.core.commit, node.core.applied, node.core.members) == (position[0], position[0], THREE)


@pytest.mark.parametrize(("term", "settings"), [(2, (FIVE, "forced")), (3, (THREE, "blue"))])
def test_a_forced_recovery_ends_with_a_snapshot_of_a_later_term(term: int, settings: tuple) -> None:
    node = follower()
    node.snapshots.metas.append(snapshot(5, term))
    node.start(recovery=Recovery(2, FIVE, "forced"))
    assert (node.core.members, node.core.cluster_id) == settings


def test_a_damaged_snapshot_is_replaced_by_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    def read(_store: MemorySnapshots, meta: MemoryMeta) -> Iterator[bytes]:
        yield from CHUNKS[:3]
        raise SnapshotDamaged("snapshot", "wrong checksum")

    monkeypatch.setattr(MemorySnapshots, "open", read)
    node = sender(snapshot(5))
    assert (ask(node, 1), node.core.snapshot_wanted) == ([], True)
    node.snapshots.metas.append(snapshot(6))
    node.hear("ccc")
    assert [(message.index, message.chunk) for message in node.sent_to("c")] == [(6, 0), (6, 1)]


def test_the_search_for_a_match_tries_the_start_of_the_log_before_a_snapshot() -> None:
    node = ahead_of_c(trailing_bytes=0)
    node.core.compact(4)
    node.core.receive("c", AppendReply(1, 2, False, 0, 6, 5, 0))
    assert [append.prev_index for append in node.sent_to("c")] == [4]
