"""The set of nodes that the leader monitors is current after each change, and is read only when needed."""

import pytest

from node.server.duties import liveness as module
from node.server.duties.liveness import MonitoredNodes
from raftstate.model.rows.catalog import CRITICAL, PASSING, SERF_HEALTH, Check, Node
from raftstate.state import commands as c
from tests.support.state.log import Log


def alive(node: str, status: str = PASSING) -> c.RegisterCheck:
    return c.RegisterCheck(Check(node, SERF_HEALTH, status=status))


def test_the_monitored_set_follows_the_catalog_and_idles_with_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAUSE_FACTOR", 0)
    log, roster, now = Log(), MonitoredNodes(), 0.0

    def look() -> tuple[bool, set[str], set[str]]:
        return roster.refresh(log.machine.store, now), roster.alive, roster.critical

    assert look() == (True, set(), set())
    for name in ("n1", "n2", "external"):
        log.do(c.RegisterNode(Node(name, "10.0.0.1")))
    log.do(alive("n1"))
    log.do(alive("n2"))
    assert look() == (True, {"n1", "n2"}, set()), "a node without the check is not ours to judge"
    assert look() == (False, {"n1", "n2"}, set())
    log.do(c.KVSet("k", b"1"))
    assert not look()[0]
    log.do(alive("n1", CRITICAL))
    assert look() == (True, {"n2"}, {"n1"})
    log.do(c.DeregisterNode("n1"))
    assert look() == (True, {"n2"}, set())
    roster.invalidate()
    assert look() == (True, {"n2"}, set())


def test_constant_changes_cause_only_periodic_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAUSE_FACTOR", 1e9)
    log, roster = Log(), MonitoredNodes()
    log.do(c.RegisterNode(Node("n1", "10.0.0.1")))
    assert roster.refresh(log.machine.store, 0.0)
    log.do(alive("n1"))
    assert not roster.refresh(log.machine.store, 0.5)
    assert roster.refresh(log.machine.store, module.PAUSE_S_MAX)
    assert roster.alive == {"n1"}


def test_a_replaced_state_is_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAUSE_FACTOR", 0)
    one, other, roster = Log(), Log(), MonitoredNodes()
    for log, name in ((one, "a"), (other, "b")):
        log.do(c.RegisterNode(Node(name, "10.0.0.1")))
        log.do(alive(name))
    assert roster.refresh(one.machine.store, 0.0)
    assert roster.refresh(other.machine.store, 0.0)
    assert roster.alive == {"b"}
