"""Snapshots of followers that are far behind, and bounds on what is proposed, sent and kept."""

import pytest

from raftstate.errors import CommandTooLarge, TooBusy
from raftstate.raft.core import RaftConfig
from raftstate.raft.membership import encode_members
from raftstate.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    SnapshotReply,
)
from raftstate.raft.pysyncobj_adapter import REGULAR
from tests.unit.raftstate.raft.support_core import THREE, Lone, entries


def test_proposals_are_bounded() -> None:
    config = RaftConfig(
        heartbeat_s=0.1, election_timeout_min_s=0.5, election_timeout_max_s=1.0, proposals_max=2, command_bytes_max=10
    )
    node = Lone(config=config)
    node.lead()
    with pytest.raises(CommandTooLarge):
        node.core.propose(b"x" * 11, lambda _value, _error: None)
    node.core.propose(b"x", lambda _value, _error: None)
    node.core.propose(b"x", lambda _value, _error: None)
    with pytest.raises(TooBusy):
        node.core.propose(b"x", lambda _value, _error: None)


def test_buffering_of_out_of_order_snapshot_chunks_is_bounded() -> None:
    node = Lone()
    members = encode_members(THREE)

    def chunk(number: int, *, last: bool = False) -> int:
        node.core.receive("b", InstallSnapshot(3, 9, 2, members, number, last, 1, bytes([number]) * 3))
        return int(node.sent(SnapshotReply)[-1][1].next_chunk)

    assert chunk(0) == 1
    assert chunk(2, last=True) == 1
    assert chunk(1 + node.core.config.snapshot_chunks_inflight) == 1
    assert chunk(1) == 3
    assert node.core.install is not None
    assert (node.core.install.index, node.core.install.chunks) == (9, 3)
    node.core.install.writer.commit()
    assert node.core.install.writer._meta.chunks == [b"\0\0\0", b"\1\1\1", b"\2\2\2"]


def test_a_snapshot_older_than_the_log_is_not_installed() -> None:
    """Entries that were slow on their way came after all: the state would go back, and its readers with it."""
    node = Lone()
    members = encode_members(THREE)
    node.core.receive("b", InstallSnapshot(3, 3, 3, members, 0, False, 1, b"old"))
    node.core.receive("b", AppendEntries(3, 1, 0, 5, 1, entries(3, 3, 3, 3)))
    node.sync()
    node.out()
    assert node.core.applied == 5
    node.core.receive("b", InstallSnapshot(3, 3, 3, members, 1, True, 1, b"state"))
    assert node.core.install is None
    assert node.core.applied == 5
    assert node.sent(SnapshotReply)[-1][1].done, "the leader goes on with entries"
    node.core.receive("b", AppendEntries(3, 5, 3, 6, 1, entries(3)))
    node.out()
    assert node.core.applied == 6


def test_entries_that_arrive_during_snapshot_installation_are_not_lost() -> None:
    node = Lone()
    members = encode_members(THREE)
    node.core.receive("b", InstallSnapshot(3, 3, 3, members, 0, True, 1, b"state"))
    install = node.core.install
    assert install is not None
    node.core.receive("b", AppendEntries(3, 1, 0, 5, 1, entries(3, 3, 3, 3)))
    node.out()
    assert node.core.applied <= 1, "nothing is applied to a state that is being replaced"
    install.writer.commit()
    node.core.installed()
    node.sync()
    node.out()
    assert node.core.applied == 3
    node.core.receive("b", AppendEntries(3, 3, 3, 5, 1, entries(3, 3)))
    node.out()
    assert node.core.applied == 5


def test_a_lagging_follower_is_sent_only_what_it_can_process_in_one_loop_iteration() -> None:
    config = RaftConfig(
        heartbeat_s=0.1,
        election_timeout_min_s=0.5,
        election_timeout_max_s=1.0,
        append_entries_max=10,
        inflight_entries_max=40,
    )
    node = Lone(config=config)
    node.lead()
    for _ in range(200):
        node.core.propose(b"x", lambda _value, _error: None)
    node.out()
    node.core.receive("b", AppendReply(node.core.term, 0, True, 1))

    def sent() -> int:
        return sum(len(message.entries) for peer, message in node.sent(AppendEntries) if peer == "b")

    assert sent() == 40
    assert sent() == 0
    node.core.receive("b", AppendReply(node.core.term, 0, True, 11))
    assert sent() == 10


def test_a_silent_follower_is_sent_a_bounded_amount() -> None:
    config = RaftConfig(
        heartbeat_s=0.1, election_timeout_min_s=0.5, election_timeout_max_s=1.0, inflight_messages_max=3
    )
    node = Lone(config=config)
    node.lead()
    node.core.receive("b", AppendReply(node.core.term, 0, True, node.core.last_index))
    node.out()
    sent = 0
    for _ in range(20):
        node.core.propose(b"x", lambda _value, _error: None)
        sent += len(node.sent(AppendEntries))
    assert sent == 3


@pytest.mark.parametrize(("size", "kept"), [(1, 20), (100, 4)])
def test_the_log_retained_behind_a_snapshot_is_bounded_in_entries_and_bytes(size: int, kept: int) -> None:
    config = RaftConfig(
        heartbeat_s=0.1,
        election_timeout_min_s=0.5,
        election_timeout_max_s=1.0,
        trailing_entries=20,
        trailing_bytes=450,
    )
    node = Lone(config=config)
    commands = tuple((1, REGULAR + b"x" * (size - 1)) for _ in range(60))
    node.core.receive("b", AppendEntries(1, 1, 0, 51, 0, commands))
    node.out()
    node.core.compact(51)
    # The first entry that is kept only tells its term.
    assert 51 - node.core.first_index == kept
    assert node.core.last_index == 61


def test_a_local_snapshot_that_finishes_after_a_newer_one_does_not_compact_the_log() -> None:
    """The leader's snapshot was put in place while this server still wrote one of its own, of an older state."""
    config = RaftConfig(
        heartbeat_s=0.1,
        election_timeout_min_s=0.5,
        election_timeout_max_s=1.0,
        trailing_entries=0,
        trailing_bytes=450,
    )
    node = Lone(config=config)
    node.core.receive("b", InstallSnapshot(1, 40, 1, encode_members(THREE), 0, True, 1, b"state"))
    install = node.core.install
    assert install is not None
    install.writer.commit()
    node.core.installed()
    commands = tuple((1, REGULAR + b"x" * 99) for _ in range(60))
    node.core.receive("b", AppendEntries(1, 40, 1, 42, 0, commands))
    node.out()
    node.core.compact(20)
    assert node.core.first_index == 40
    assert node.core.applied == 42
