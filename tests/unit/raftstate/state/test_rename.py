"""A node gets another name, and nothing else changes."""

import json
from typing import Any

from raftstate.model.rows.catalog import Check
from raftstate.model.rows.kv import BEHAVIOR_DELETE, Session
from raftstate.model.wire import to_json
from raftstate.state import commands as c
from tests.support.state.log import Log

ID = "4b63a07a-57ac-4549-964d-a2d885100b79"


def cluster() -> Log:
    """A node with an instance, its sidecar, checks, and a session that holds a lock."""
    log = Log()
    log.node("old", id=ID)
    log.node("other")
    log.service("old", "web-1", "web", port=80, tags=("v1",), address="10.0.0.7")
    log.sidecar("old", "web-1-proxy", "web")
    log.do(c.RegisterCheck(Check("old", "service:web-1", status="passing", service_id="web-1")))
    log.do(c.SessionCreate(Session("s1", node="old", node_checks=("serfHealth",), behavior=BEHAVIOR_DELETE)))
    log.do(c.KVLock("leader", b"me", "s1"))
    return log


def answers(log: Log) -> Any:
    """Return what is known of the services, the node and the locks, without the node's name."""
    asked: list[tuple[str, dict[str, Any]]] = [
        ("health.service", {"service": "web"}),
        ("health.connect", {"service": "web"}),
        ("catalog.nodes", {}),
        ("catalog.services", {}),
        ("session.list", {}),
        ("kv.get", {"key": "leader"}),
    ]
    found = [json.loads(to_json(log.ask(query, **params).value)) for query, params in asked]
    return json.loads(json.dumps(found).replace('"new"', '"old"'))


def test_a_renamed_node_keeps_its_services_and_checks() -> None:
    log = cluster()
    before = answers(log)
    applied = log.apply(c.RenameNode("old", "new", ID))
    assert applied.value is True
    assert answers(log) == before
    watched = {("nodes",), ("node", "old"), ("node", "new"), ("node-sessions", "new"), ("node-checks", "new")}
    assert watched | {(kind, "web") for kind in ("service", "health", "connect", "connect-health")} <= applied.touched
    assert log.ask("catalog.node", node="old").value is None
    log.do(c.RegisterCheck(Check("new", "serfHealth", status="critical")))
    assert log.ask("kv.get", key="leader").value is None  # the session still ends with its node


def test_a_name_that_another_node_has_is_refused() -> None:
    log = cluster()
    assert log.refused(c.RenameNode("old", "other", ID))[0] == "conflict"


def test_only_the_node_with_the_id_is_renamed() -> None:
    log = cluster()
    assert log.do(c.RenameNode("other", "new", ID)) is False
    assert log.do(c.RenameNode("old", "new", ID)) is True
    assert log.do(c.RenameNode("old", "new", ID)) is False  # said again
