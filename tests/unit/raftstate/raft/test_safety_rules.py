"""Each rule of the Raft paper's figure 2, alone. In a cluster, the pre-vote and other rules hide a missing one.

Each test names the lines that implement its rule, and must fail without each. Most of them are pysyncobj's.
"""

import pytest
from pysyncobj import SyncObj

from raftstate.raft.core import Members, RaftCore
from raftstate.raft.log_setting import LogSetting
from raftstate.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    PreVoteReply,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from raftstate.raft.pysyncobj_adapter import (
    CANDIDATE,
    FOLLOWER,
    NO_OP,
)
from tests.support.raft.broken_lines import (
    APPENDS_NOTHING,
    COMMITS_NOTHING,
    COUNTS_NO_VOTE,
    RECEIVE,
    TICK,
    Bug,
    catches,
)
from tests.support.raft.memory import MemoryLog
from tests.unit.raftstate.raft.support_core import CONFIG, FIVE, THREE, Lone, entries


def follower(*terms, members=THREE):
    """A server in term 2, whose entries from index 2 on have these terms. Its leader `b` has gone silent."""
    node = Lone(members)
    node.core.receive("b", AppendEntries(2, 1, 0, 0, 0, entries(*terms)))
    node.sync()
    node.out()
    node.now += CONFIG.election_timeout_max_s
    return node


def candidate(members=THREE):
    """A candidate in term 3 that has its own vote."""
    node = follower(members=members)
    node.core.receive("b", TimeoutNow(2))
    node.sync()
    return node


def leader(*terms, members=THREE):
    """The leader of term 3."""
    node = follower(*terms, members=members)
    node.lead()
    node.out()
    return node


def grants(node, peer, request):
    node.core.receive(peer, request)
    [(_, reply)] = node.sent(VoteReply)
    return reply.granted


def accepts(node, append):
    node.core.receive("c", append)
    [(_, reply)] = node.sent(AppendReply)
    return reply.success


def terms_of(node):
    return [term for _, _, term in node.log[2:]]


# -- persistent state


@catches(
    Bug(
        SyncObj._SyncObj__setCurrentTerm, "setCurrentTerm(term, votedForNodeId)", "setCurrentTerm(0, votedForNodeId)"
    ),
    Bug(SyncObj.__init__, "self.__raftLog.getCurrentTerm()", "0"),
    Bug(SyncObj.__init__, "self.__raftLog.getVotedForNodeId()", "None"),
)
def test_the_term_and_the_vote_survive_a_restart():
    node = follower()
    assert grants(node, "b", RequestVote(3, 9, 2))
    restarted = Lone(log=node.log)
    assert restarted.core.term == 3
    assert not grants(restarted, "c", RequestVote(3, 9, 2))


# -- RequestVote


@catches(Bug(RECEIVE, "if message['term'] >= self.__raftCurrentTerm:", "if True:"))
def test_a_candidate_of_an_older_term_gets_no_vote():
    node = follower()
    assert not grants(node, "c", RequestVote(1, 9, 1))
    assert node.core.voted_for is None


@catches(
    Bug(RECEIVE, "self.__votedForNodeId is not None", "False"),
    Bug(RECEIVE, "self.__setCurrentTerm(self.__raftCurrentTerm, node.id)", "pass"),
    Bug(RECEIVE, "(message['term'], None)", "(message['term'], self.__votedForNodeId)"),
)
def test_a_server_votes_once_in_each_term():
    node = follower()
    assert grants(node, "b", RequestVote(3, 9, 2))
    assert not grants(node, "c", RequestVote(3, 9, 2))
    assert grants(node, "b", RequestVote(3, 9, 2)), "the first reply may have been lost"
    assert grants(node, "c", RequestVote(4, 9, 2))


@catches(
    Bug(RECEIVE, "lastLogTerm < self.__getCurrentLogTerm()", "False"),
    Bug(RECEIVE, "lastLogIdx < self.__getCurrentLogIndex()", "False"),
    Bug(RECEIVE, "lastLogTerm == self.__getCurrentLogTerm()", "True"),
)
def test_a_vote_needs_a_log_that_is_as_recent():
    assert not grants(follower(1, 2), "c", RequestVote(4, 9, 1))
    assert not grants(follower(1, 2), "c", RequestVote(4, 2, 2))
    assert grants(follower(1, 2), "c", RequestVote(4, 3, 2))
    assert grants(follower(1, 2), "c", RequestVote(4, 2, 3))


# -- AppendEntries


@catches(
    Bug(RECEIVE, "'append_entries' and message['term'] >= self.__raftCurrentTerm", "'append_entries'"),
    Bug(RaftCore._follow, "if term != self.term:", "if False:"),
)
def test_a_leader_of_an_older_term_is_refused():
    node = follower()
    assert not accepts(node, AppendEntries(1, 1, 0, 0, 0, entries(1)))
    assert (node.core.leader, terms_of(node)) == ("b", [])


@catches(
    Bug(RECEIVE, "prevEntries[0][2] != prevLogTerm", "False"),
    Bug(RECEIVE, "self.__getEntries(prevLogIdx)", "self.__getEntries(prevLogIdx) or self.__raftLog[-1:]"),
    Bug(RaftCore._store_overlapping, "if self._holds(previous, term):", "if True:"),
)
def test_an_append_must_continue_the_log():
    node = follower(1, 1)
    assert not accepts(node, AppendEntries(3, 4, 1, 0, 0)), "a gap"
    assert not accepts(node, AppendEntries(3, 3, 2, 0, 0, entries(3))), "another term at the end"
    assert not accepts(node, AppendEntries(3, 2, 2, 0, 0)), "another term before the end"
    assert terms_of(node) == [1, 1]


@catches(
    Bug(RECEIVE, "self.__deleteEntriesFrom(prevLogIdx + 1)", "pass"), Bug(RaftCore._holds, "== term", "is not None")
)
def test_a_conflict_removes_the_entry_and_all_that_follow():
    node = follower(1, 2, 2)
    assert accepts(node, AppendEntries(3, 2, 1, 0, 0, entries(3)))
    assert terms_of(node) == [1, 3]


@catches(
    APPENDS_NOTHING,
    Bug(RECEIVE, "self.__raftLog.add(*entry)", "pass"),
    Bug(RECEIVE, "newEntries[-1][1] + 1", "newEntries[-1][1] + 2"),
)
def test_new_entries_are_appended_and_acknowledged():
    node = follower()
    node.core.receive("b", AppendEntries(2, 1, 0, 0, 0, entries(1, 2)))
    assert node.sent(AppendReply) == [("b", AppendReply(2, 0, True, 3))]
    assert terms_of(node) == [1, 2]


@catches(
    Bug(RECEIVE, "min(leaderCommitIndex, self.__getCurrentLogIndex())", "leaderCommitIndex"),
    Bug(RECEIVE, "min(leaderCommitIndex, self.__getCurrentLogIndex())", "self.__getCurrentLogIndex()"),
    Bug(RECEIVE, "leaderCommitIndex > self.__raftCommitIndex", "False"),
    Bug(RECEIVE, "leaderCommitIndex > self.__raftCommitIndex", "True"),
    Bug(RaftCore._store_overlapping, "min(commit, previous)", "commit"),
)
def test_a_follower_commits_what_the_leader_has_committed_and_sent():
    core = follower(2, 2, 2).core
    for previous, leader_commit, expected in ((4, 2, 2), (3, 9, 3), (4, 9, 4), (4, 2, 4)):
        core.receive("b", AppendEntries(2, previous, 2, leader_commit, 0))
        assert core.commit == expected


# -- all servers


@catches(Bug(RaftCore.apply_committed, "self.commit - self.applied", "self.last_index - self.applied"))
def test_only_committed_entries_are_applied_once_and_in_order():
    node = follower(2, 2, 2)
    for commit in (2, 3, 3):
        node.core.receive("b", Heartbeat(2, commit, 1))
        node.out()
    assert node.applied == [(2, b"x0"), (3, b"x1")]


@catches(
    Bug(RECEIVE, "self.__setCurrentTerm(message['term'], None)", "pass"),
    Bug(RECEIVE, "self.__setState(_RAFT_STATE.FOLLOWER)", "pass"),
)
@pytest.mark.parametrize(
    "message",
    [
        AppendEntries(9, 1, 0, 0, 0),
        Heartbeat(9, 0, 1),
        RequestVote(9, 0, 0, transfer=True),
        AppendReply(9, 0, False, 0),
        HeartbeatReply(9, 0),
        SnapshotReply(9, 0, 0, False, 0),
        VoteReply(9, False),
        PreVoteReply(9, False),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_higher_term_makes_a_follower(message):
    node = Lone()
    node.lead()
    node.core.receive("c", message)
    assert (node.core.term, node.core.role) == (9, FOLLOWER)


# -- candidates


@catches(
    Bug(TICK, "self.__raftCurrentTerm + 1", "self.__raftCurrentTerm"),
    Bug(TICK, ", self.__selfNode.id)", ", None)"),
    Bug(TICK, "self.__setState(_RAFT_STATE.CANDIDATE)", "pass"),
    Bug(TICK, "'last_log_index': self.__getCurrentLogIndex()", "'last_log_index': 99"),
    Bug(TICK, "'last_log_term': self.__getCurrentLogTerm()", "'last_log_term': self.__raftCurrentTerm"),
)
def test_a_candidate_starts_a_term_votes_for_itself_and_asks_the_others():
    node = candidate()
    assert (node.core.term, node.core.voted_for, node.core.role) == (3, "a", CANDIDATE)
    assert node.sent(RequestVote) == [(peer, RequestVote(3, 1, 0, transfer=True)) for peer in "bc"]


@catches(
    COUNTS_NO_VOTE, Bug(RECEIVE, "self.__votesCount > (len(self.__otherNodes) + 1) / 2", "self.__votesCount > 1")
)
@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_a_leader_needs_the_votes_of_a_majority(size):
    core = candidate(Members.of(FIVE.all[:size])).core
    for voter in "bc"[: size // 2]:
        assert not core.is_leader
        core.receive(voter, VoteReply(3, True))
    assert core.is_leader


@catches(
    Bug(RaftCore._on_vote_reply, "elif message.granted:", "else:"),
    Bug(RaftCore._on_vote_reply, "(peer, message.term)", "(peer, self.term)"),
    Bug(
        RaftCore._count_vote,
        "if (voter, term) in self._awaited_votes:",
        "if not self._awaited_votes.add((voter, term)):",
    ),
)
def test_only_the_granted_votes_of_this_terms_voters_count():
    core = candidate().core
    core.receive("b", VoteReply(2, True))
    core.receive("c", VoteReply(3, False))
    core.receive("stranger", VoteReply(3, True))
    assert core.role == CANDIDATE


@catches(Bug(TICK, "self.__votesCount = 1", "self.__votesCount = max(1, self.__votesCount)"))
def test_after_a_timeout_a_candidate_starts_again_without_its_votes():
    node = candidate()
    node.now = node.core.next_deadline()
    node.core.tick()
    node.core.receive("b", PreVoteReply(4, True))
    node.sync()
    assert (node.core.term, node.core.role) == (4, CANDIDATE)


@catches(Bug(RECEIVE, "self.__setState(_RAFT_STATE.FOLLOWER)", "pass"))
def test_a_candidate_follows_the_winner_and_keeps_its_vote():
    core = candidate().core
    core.receive("c", Heartbeat(3, 0, 1))
    core.receive("b", VoteReply(3, True))
    assert (core.role, core.leader, core.voted_for) == (FOLLOWER, "c", "a")


# -- leaders


@catches(
    Bug(SyncObj._SyncObj__onBecomeLeader, "self.__raftLog.add(_bchr(_COMMAND_TYPE.NO_OP), idx, term)", "pass"),
    Bug(RaftCore._count_vote, "self._announce_leadership()", "pass"),
)
def test_a_new_leader_appends_an_entry_and_announces_itself():
    node = candidate()
    node.core.receive("b", VoteReply(3, True))
    assert node.log[-1] == (NO_OP, 2, 3)
    assert [peer for peer, _ in node.sent(Heartbeat)] == ["b", "c"]


@catches(
    Bug(SyncObj._SyncObj__onBecomeLeader, "MatchIndex[node] = 0", "MatchIndex[node] = self.__raftNextIndex[node]")
)
def test_a_new_leader_assumes_nothing_about_the_other_logs():
    assert leader().core.commit == 0


@catches(
    COMMITS_NOTHING,
    Bug(TICK, "self.__raftMatchIndex[node] >= commitIdx", "True"),
    Bug(RECEIVE, "self.__raftMatchIndex[node] = currentNodeIdx", "pass"),
)
@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_a_write_succeeds_once_a_majority_has_it(size):
    node = leader(members=Members.of(FIVE.all[:size]))
    results = []
    index = node.core.propose(b"write", lambda *result: results.append(result))
    node.sync()
    for peer in "bc"[: size // 2]:
        node.out()
        assert results == []
        node.core.receive(peer, AppendReply(3, 0, True, index))
    node.out()
    assert results == [(b"write", None)]


@catches(Bug(RECEIVE, "self.__raftMatchIndex[node] < currentNodeIdx", "True"))
def test_a_late_acknowledgement_takes_nothing_back():
    core = leader(members=FIVE).core
    for peer, match in (("b", 2), ("b", 1), ("c", 2)):
        core.receive(peer, AppendReply(3, 0, True, match))
    assert core.commit == 2


@catches(Bug(RaftCore._on_append_reply, "if message.success:", "if True:"))
def test_after_a_rejection_the_leader_sends_earlier_entries():
    node = leader(2, 2)
    node.core.receive("b", AppendReply(3, 0, False, 0, 3, 1, 0))
    assert [(peer, append.prev_index) for peer, append in node.sent(AppendEntries)] == [("b", 1)]


@catches(Bug(TICK, "commitTerm != self.__raftCurrentTerm", "False"))
def test_an_older_terms_entry_is_not_committed_by_counting() -> None:
    """Figure 8 of the paper."""
    log = MemoryLog()
    log.add(NO_OP, 0, 0)
    log.add(NO_OP, 1, 0)
    log.setCurrentTerm(3, None)
    node = Lone(log=log)
    node.core.receive("b", AppendEntries(3, 1, 0, 0, 0, entries(2)))
    node.core.memberships = LogSetting(0, THREE)
    node.out()
    node.sync()
    node.lead()
    noop = node.core.last_index
    node.core.receive("b", AppendReply(node.core.term, 0, True, noop - 1))
    assert node.core.commit == 0
    node.core.receive("b", AppendReply(node.core.term, 0, True, noop))
    assert node.core.commit == noop
