"""What remains of an expelled host, and for how long."""

import datetime

import pytest

from node.server.duties.gone_hosts import cleanup, removal
from raftstate.model.level_rules import rules_at
from raftstate.model.rows.hosts import Host, StoredJoinToken
from raftstate.state import commands as c
from raftstate.state.hosts import Hosts, is_banned, keep_hosts, latest_expulsion
from raftstate.state.step import Step
from tests.support.state.log import Log

HOST_ID = "ab" * 8


@pytest.fixture
def log():
    log = Log()
    log.do(c.AddJoinToken(StoredJoinToken("pool", 1, ephemeral=True), 0))
    log.do(c.AdmitHost(HOST_ID, "n1", 1))
    return log


def test_a_member_of_raft_is_not_expelled(log):
    assert removal(log.machine.store, "n1", ["n1"], has_leaves=True) == c.DeregisterNode("n1")


@pytest.mark.parametrize(
    ("expel", "days", "revocations", "stays_banned"),
    [
        (c.ExpelEphemeralHost, 29, 1, True),
        (c.ExpelEphemeralHost, 730, 0, True),
        (c.ExpelEphemeralHost, 800, 0, False),
        (c.ExpelHost, 800, 0, True),
    ],
)
def test_a_later_expulsion_deletes_what_has_expired(log, expel, days, revocations, stays_banned):
    store = log.machine.store
    log.do(expel("n1"))
    now = latest_expulsion(store) + datetime.timedelta(days=days)
    assert not cleanup(store, now, 3600), "the clock may be wrong"
    store.of(Hosts).put("other", Host("other", ("n2",), expelled_at=now.isoformat()))
    for command in cleanup(store, now, 3600):
        log.do(command)
    assert len(store.revocations.rows) == revocations
    assert is_banned(store, HOST_ID, "n1") == stays_banned


@pytest.mark.parametrize("has_leaves", [True, False])
def test_a_restore_revokes_only_the_ephemeral_hosts_whose_leaves_may_be_valid(log, has_leaves):
    log.do(c.ExpelEphemeralHost("n1", has_leaves))
    restored = Log().machine.store
    keep_hosts(Step(restored, 10, ""), log.machine.store, rules_at(6))
    assert is_banned(restored, HOST_ID, "n1")
    assert bool(restored.revocations.rows) == has_leaves
