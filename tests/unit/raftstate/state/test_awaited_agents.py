"""Which agents get time to report after a restore."""

import pytest

from raftstate.model.rows.catalog import ALIVE_OUTPUT, Check, Node, is_awaited
from raftstate.model.rows.certificates import CARoot
from raftstate.state import commands as c
from tests.support.state.log import Log


def cluster(*agents: str, domain: str = "old", root: str = "", level: int = 9) -> Log:
    log = Log(level)
    log.do(c.SetCAConfig(config={}, trust_domain=domain))
    store = log.machine.store
    store.ca_roots.put(root or domain, CARoot(root or domain, name="root", root_cert="", active=True))
    for node in (f"server-of-{root or domain}", *agents):
        check = Check(node, "serfHealth", status="passing", output=ALIVE_OUTPUT)
        log.do(c.CatalogRegister(Node(node, "10.0.0.1"), checks=(check,)))
    log.service(f"server-of-{root or domain}", "consul", "consul")
    return log


def awaited(log: Log) -> list[str]:
    return sorted(check.node for check in log.machine.store.checks.rows.values() if is_awaited(check))


@pytest.mark.parametrize(
    ("own_agents", "settings", "expected"),
    [
        pytest.param((), {"domain": "new"}, ["a", "b"], id="a new cluster"),
        pytest.param((), {"root": "new"}, ["a", "b"], id="a new cluster with a configured trust domain"),
        pytest.param(("a", "z"), {"domain": "new"}, ["b"], id="some agents have already moved"),
        pytest.param(("z",), {"domain": "staging"}, [], id="a cluster with its own hosts"),
        pytest.param((), {}, [], id="in place, all agents gone"),
        pytest.param(("a",), {"root": "rotated"}, [], id="in place, after a rotation"),
        pytest.param((), {"domain": "new", "level": 8}, [], id="before the upgrade is finalized"),
    ],
)
def test_only_a_rebuild_awaits_the_live_client_agents(own_agents, settings, expected) -> None:
    old = cluster("a", "b", level=8)
    old.node("dead", status="critical")
    log = cluster(*own_agents, **settings)
    log.restore(old.backup())
    assert awaited(log) == expected


def test_a_later_restore_neither_ends_the_wait_nor_brings_it_back() -> None:
    original = cluster("a", "b").backup()
    log = cluster(domain="new")
    log.restore(original)
    during_wait = log.backup()
    log.do(c.RegisterCheck(Check("a", "serfHealth", status="passing", output=ALIVE_OUTPUT)))
    for backup in (original, during_wait):
        log.restore(backup)
        assert awaited(log) == ["b"]


def test_an_awaited_agent_does_not_keep_its_name_from_a_replacement() -> None:
    old = cluster("a")
    old.do(c.RegisterNode(Node("a", "10.0.0.1", id="11111111-1111-1111-1111-111111111111")))
    replacement = c.RegisterNode(Node("a", "10.0.0.2", id="22222222-2222-2222-2222-222222222222"))
    assert "reserved" in old.refused(replacement)[1]
    log = cluster(domain="new")
    log.restore(old.backup())
    log.do(replacement)
