"""When the leader removes a silent node, depending on how many others are silent."""

import pytest

from node.server.duties.silent_nodes import TOGETHER_FACTOR, TOGETHER_S, SilentNodes
from raftstate.model.rows.catalog import Check
from raftstate.model.rows.hosts import StoredJoinToken
from raftstate.state import commands as c
from tests.support.state.log import Log

AFTER_S = 100


class Leader:
    """Its nodes have one letter each. Those in upper case are ephemeral."""

    def __init__(self, nodes: str) -> None:
        self.log = Log()
        self.store = self.log.machine.store
        self.log.do(c.AddJoinToken(StoredJoinToken("pool", 1, ephemeral=True), 0))
        self.now = 0
        self.silent = SilentNodes(AFTER_S, (), (), self.now)
        self.left: set[str] = set()
        self.join(nodes)

    def join(self, nodes: str) -> None:
        for node in nodes:
            if node.isupper():
                self.log.do(c.AdmitHost(f"{ord(node):016x}", node, 1, 0, ()))
            self.log.node(node)

    def mark(self, nodes: str, status: str) -> None:
        for node in nodes:
            self.log.do(c.RegisterCheck(Check(node, "serfHealth", status=status)))

    def having(self, status: str) -> set[str]:
        return {check.node for check in self.store.checks.rows.values() if check.status == status}

    def removes_within(self, seconds: float) -> str:
        removed = []
        for _ in range(0, int(seconds), 10):
            due = self.silent.due(self.store, self.having("passing"), self.having("critical"), self.left, self.now)
            for node in due:
                self.log.apply(c.ExpelEphemeralHost(node, True) if node.isupper() else c.DeregisterNode(node))
            self.left -= due.keys()
            removed += due
            self.now += 10
        return "".join(sorted(removed))

    def removes_after(self, seconds: float) -> str:
        assert self.removes_within(seconds) == ""
        return self.removes_within(10)

    def elect(self) -> None:
        self.silent = SilentNodes(AFTER_S, self.silent.groups_to_store(self.store), self.having("critical"), self.now)


@pytest.mark.parametrize("nodes", ["A", "AB", "ABCDE"])
def test_a_host_that_fails_alone_is_expelled_on_time(nodes: str) -> None:
    leader = Leader(nodes)
    leader.mark("A", "critical")
    assert leader.removes_after(AFTER_S) == "A"


@pytest.mark.parametrize("has_election", [False, True])
def test_ephemeral_hosts_that_fail_together_wait_longer_than_others(has_election: bool) -> None:
    leader = Leader("ABcDEFG")
    leader.mark("ABc", "critical")
    leader.removes_within(10)
    if has_election:
        leader.elect()
    assert leader.removes_within(AFTER_S + 10) == "c"
    assert leader.silent.held == ["A", "B"]
    assert leader.removes_within((TOGETHER_FACTOR - 2) * AFTER_S) == ""
    assert leader.removes_within(AFTER_S) == "AB"
    assert leader.removes_within(10) == ""
    assert leader.silent.groups_to_store(leader.store) == []


def test_a_pool_that_replaces_one_host_after_another_is_cleaned_up() -> None:
    leader = Leader("AB")
    removed = ""
    for old, new in zip("ABCD", "CDEF", strict=True):
        leader.mark(old, "critical")
        leader.join(new)
        removed += leader.removes_within(TOGETHER_S + 10)
    assert removed + leader.removes_within(AFTER_S) == "ABCD"


@pytest.mark.parametrize("pause_s", [0, 2 * TOGETHER_S])
def test_nothing_is_removed_while_most_are_silent_nor_just_after_one_returns(pause_s: float) -> None:
    leader = Leader("AbC")
    for node in "Ab":
        leader.mark(node, "critical")
        leader.removes_within(pause_s)
    assert leader.removes_within(2 * TOGETHER_FACTOR * AFTER_S) == ""
    assert leader.silent.held == ["A", "b"]
    leader.mark("b", "passing")
    assert leader.removes_within(AFTER_S - 10) == ""
    assert leader.removes_within(20) == "A"


def test_a_host_that_joins_later_shows_that_the_servers_can_be_reached() -> None:
    leader = Leader("abc")
    leader.mark("abc", "critical")
    assert leader.removes_within(2 * AFTER_S) == ""
    leader.join("d")
    assert leader.removes_within(AFTER_S) == "abc"


def test_hosts_that_have_left_are_never_held() -> None:
    leader = Leader("ABC")
    for node in "ABC":
        leader.log.do(c.DeregisterNode(node))
        leader.left.add(node)
    assert leader.removes_after(AFTER_S) == "ABC"
