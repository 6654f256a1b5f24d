"""Each guard around pysyncobj has a test that fails without it. `test_pysyncobj_faults.py` shows the bare faults."""

import pickle
import re
from typing import Any
from unittest.mock import Mock

import pysyncobj.pickle
import pytest

from cli.compiled import ROOT
from raftstate.errors import StateDiverged
from raftstate.raft.core import Member, Members, RaftCore
from raftstate.raft.membership import encode_members
from raftstate.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    PreVote,
    PreVoteReply,
    RequestVote,
    VoteReply,
    decode_message,
    encode_message,
)
from raftstate.raft.pysyncobj_adapter import (
    CLUSTER_ID,
    MEMBERS,
    NO_OP,
    REGULAR,
    RESTORE,
    SyncObjAdapter,
)
from tests.support.raft.broken_lines import (
    Bug,
    catches,
)
from tests.unit.raftstate.raft.support_core import CONFIG, FIVE, THREE, Lone, entries

WITHOUT = {
    "overlap": Bug(RaftCore._on_append, "previous < self.last_index", "False"),
    "committed entries": Bug(RaftCore._store_overlapping, "previous < self.commit", "False"),
    "reply term": Bug(RaftCore.receive, "message.term == self.term and ", ""),
    "one vote each": Bug(RaftCore._count_vote, "self._awaited_votes.remove((voter, term))", "pass"),
    "stale leader": Bug(
        RaftCore._on_heartbeat, "self._send_now.append((peer, HeartbeatReply(self.term, NO_ROUND)))", "pass"
    ),
    "pre-vote": Bug(RaftCore._tick_follower, "self.members.is_quorum(self._pre_votes)", "True"),
    "stickiness": Bug(RaftCore._on_request_vote, "self._has_live_leader(now)", "False"),
    "lost disk": Bug(RaftCore._on_request_vote, "not self.members.all", "False"),
    "abstainer": Bug(RaftCore._set_voters, "{*voters, _ABSTAINER}", "{*voters}"),
    "sync first": Bug(
        RaftCore.take_outbox, "(self._send_now, self._send_after_sync)", "(self._send_now + self._send_after_sync)"
    ),
    "reconnection": Bug(RaftCore.peer_lost, "self._reset_match(peer)", "pass"),
    "heartbeat commit": Bug(RaftCore._commit_for, "min(self.commit, self._match_of(peer))", "self.commit"),
    "no pickle": Bug(SyncObjAdapter.__init__, "dynamicMembershipChange=False", "dynamicMembershipChange=True"),
}


def test_the_source_and_the_design_name_the_same_guards() -> None:
    source = "".join(path.read_text() for path in ROOT.glob("raftstate/raft/*.py"))
    design = (ROOT / "docs/design/raft.md").read_text()
    assert sorted(re.findall(r'Guard "(.+?)":', source)) == sorted(WITHOUT)
    assert sorted(re.findall(r"^\| \*(.+?)\* \|", design, re.MULTILINE)) == sorted(WITHOUT)


@catches(WITHOUT["overlap"])
def test_an_overlapping_append_truncates_nothing_that_matches() -> None:
    node = Lone()
    node.core.receive("b", AppendEntries(1, 1, 0, 0, 0, entries(1, 1, 1)))
    assert node.core.last_index == 4
    # A delayed duplicate of the first part arrives.
    node.core.receive("b", AppendEntries(1, 1, 0, 0, 0, entries(1)))
    assert node.core.last_index == 4
    replies = [message for _, message in node.sent(AppendReply)]
    assert [reply.match for reply in replies] == [4, 2]


@catches(WITHOUT["committed entries"])
def test_committed_entries_are_never_removed() -> None:
    node = Lone()
    node.core.receive("b", AppendEntries(1, 1, 0, 3, 0, entries(1, 1)))
    node.out()
    with pytest.raises(StateDiverged, match="index 3, which is committed here"):
        node.core.receive("c", AppendEntries(2, 1, 0, 3, 0, entries(1, 2)))


@catches(WITHOUT["reply term"])
def test_only_an_acknowledgement_of_this_term_commits() -> None:
    node = Lone()
    node.lead()
    node.core.receive("b", AppendReply(node.core.term - 1, 0, True, 2))
    assert node.core.commit == 0
    node.core.receive("b", AppendReply(node.core.term, 0, True, 2))
    assert node.core.commit == 2


def test_a_stale_acknowledgement_from_an_older_term_is_ignored() -> None:
    node = Lone()
    node.lead()
    first_term = node.core.term
    node.core.propose(b"w", lambda _value, _error: None)
    index = node.core.last_index
    node.sync()
    # It loses the lead and wins it again; the old acknowledgement was under way all that time.
    node.core.receive("c", AppendReply(first_term + 1, 0, False, 0))
    assert not node.core.is_leader
    node.lead()
    node.core.receive("b", AppendReply(first_term, 0, True, index))
    assert node.core.commit < index


@catches(WITHOUT["one vote each"])
def test_a_duplicated_vote_is_one_vote() -> None:
    node = Lone(FIVE)
    node.now += 2
    node.core.tick()
    node.core.tick()
    for voter in ("b", "c"):
        node.core.receive(voter, PreVoteReply(1, True))
    node.out()
    node.sync()
    for _ in range(3):
        node.core.receive("b", VoteReply(1, True))
    assert not node.core.is_leader
    node.core.receive("c", VoteReply(1, True))
    assert node.core.is_leader


@catches(WITHOUT["stale leader"])
def test_a_stale_leader_is_told_of_the_higher_term() -> None:
    node = Lone()
    node.core.receive("b", Heartbeat(5, 0, 1))
    node.out()
    node.core.receive("c", AppendEntries(3, 1, 0, 0, 0))
    node.core.receive("c", Heartbeat(3, 0, 1))
    assert [(peer, message.term) for peer, message in node.out()] == [("c", 5), ("c", 5)]
    leader = Lone()
    leader.lead()
    leader.core.receive("b", HeartbeatReply(9, 0))
    assert not leader.core.is_leader
    assert leader.core.term == 9


@catches(WITHOUT["stickiness"])
def test_a_voter_with_a_live_leader_supports_no_other_candidate() -> None:
    node = Lone()
    node.core.receive("b", Heartbeat(1, 0, 1))
    node.out()
    node.now += CONFIG.election_timeout_min_s - 0.01
    node.core.receive("c", PreVote(2, 9, 1))
    node.core.receive("c", RequestVote(2, 9, 1))
    assert node.out() == []
    assert node.core.term == 1
    # A transfer is the leader's own wish.
    node.core.receive("c", RequestVote(2, 9, 1, True))
    assert node.out() == [("c", VoteReply(2, True))]


@catches(WITHOUT["lost disk"])
def test_a_server_that_knows_no_membership_votes_for_no_one() -> None:
    """It may be one that lost its disk, and with it the vote it gave."""
    node = Lone(Members())
    node.core.receive("b", PreVote(1, 9, 9))
    node.core.receive("b", RequestVote(1, 9, 9))
    node.now += 10
    node.core.tick()
    assert node.out() == []


@catches(WITHOUT["abstainer"])
def test_a_leader_counts_itself_only_after_its_sync() -> None:
    node = Lone(THREE.without("c"))
    node.lead()
    index = node.core.propose(b"write", Mock())
    node.core.receive("b", AppendReply(node.core.term, 0, True, index))
    assert node.core.commit < index
    node.sync()
    assert node.core.commit == index


def test_nothing_counts_before_it_is_synced() -> None:
    node = Lone(Members.of([Member("a", "a")]))
    node.core.tick()
    node.out()
    assert not node.core.is_leader, "its own vote is not on disk yet"
    node.sync()
    assert node.core.is_leader
    node.sync()
    done: list[Any] = []
    node.core.propose(b"w", lambda value, error: done.append(value))
    node.out()
    assert done == []
    node.sync()
    node.out()
    assert done == [b"w"]


@catches(WITHOUT["sync first"])
def test_only_messages_that_make_promises_wait_for_the_sync() -> None:
    node = Lone()
    node.core.receive("b", Heartbeat(1, 0, 1))
    node.core.receive("b", AppendEntries(1, 1, 0, 0, 0, entries(1)))
    box = node.core.take_outbox()
    assert [type(message) for _, message in box.after_sync] == [AppendReply]
    assert [type(message) for _, message in box.immediate] == [HeartbeatReply]
    node.now += 5
    node.core.receive("c", RequestVote(2, 9, 9))
    assert [type(message) for _, message in node.core.take_outbox().after_sync] == [VoteReply]


@catches(WITHOUT["pre-vote"])
def test_a_server_that_is_cut_off_keeps_its_term() -> None:
    node = Lone()
    node.now += CONFIG.election_timeout_max_s
    node.core.tick()
    assert (node.core.term, len(node.sent(PreVote))) == (0, 2)


@catches(WITHOUT["reconnection"], WITHOUT["heartbeat commit"])
def test_a_heartbeat_commits_only_what_was_acknowledged_on_this_connection() -> None:
    node = Lone()
    node.lead()
    for peer in "bc":
        node.core.receive(peer, AppendReply(node.core.term, 0, True, 2))
    node.core.peer_lost("c")
    node.out()
    node.now += CONFIG.heartbeat_s
    node.core.tick()
    assert {peer: heartbeat.commit for peer, heartbeat in node.sent(Heartbeat)} == {"b": 2, "c": 0}


@catches(WITHOUT["no pickle"])
def test_no_entry_is_unpickled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Entries of each type arrive, are replaced, are read again after a restart, and are sent and applied."""
    unpickle = Mock()
    for module in (pickle, pysyncobj.pickle):
        monkeypatch.setattr(module, "loads", unpickle)
        monkeypatch.setattr(module, "load", unpickle)
    small = pickle.dumps("text", protocol=0)
    large = pickle.dumps(bytes(4 << 20))
    version = b"\x03"  # pysyncobj's own type, which Lictor never writes
    commands = [kind + small for kind in (REGULAR, NO_OP, version, RESTORE, CLUSTER_ID)]
    commands += [MEMBERS + encode_members(THREE), REGULAR + large]
    node = Lone()
    for term in (1, 2):
        append = AppendEntries(term, 1, 0, 0, 0, tuple((term, command) for command in commands))
        node.core.receive("b", decode_message(encode_message(append)))
    node = Lone(log=node.log)
    node.core.backup = Mock()
    node.lead()
    node.core.receive("b", AppendReply(3, 0, False, 0, node.core.last_index - 1, 1, 0))
    node.core.receive("b", AppendReply(3, 0, True, node.core.last_index))
    node.out()
    assert [data for _, data in node.applied] == [small, large]
    unpickle.assert_not_called()
