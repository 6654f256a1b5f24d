"""When the leader deregisters a host that was shut down."""

from node.server.duties.clean_stops import STOPPED_OUTPUT, departed
from raftstate.model.rows.catalog import CRITICAL, PASSING, SERF_HEALTH, Check, Node
from raftstate.model.rows.kv import Session
from raftstate.state import commands as c
from tests.support.state.log import Log

ORDINARY = "00000000-0000-4000-8000-000000000001"
WITHOUT_CHECKS = "00000000-0000-4000-8000-000000000002"


def test_a_stopped_host_stays_only_while_a_session_outlasts_its_agent():
    log = Log()
    log.do(c.RegisterNode(Node("n1", "10.0.0.1")))
    log.do(c.RegisterCheck(Check("n1", SERF_HEALTH, status=PASSING)))
    log.do(c.SessionCreate(Session(ORDINARY, "n1")))
    log.do(c.SessionCreate(Session(WITHOUT_CHECKS, "n1", node_checks=())))
    log.do(c.RegisterCheck(Check("n1", SERF_HEALTH, status=CRITICAL, output=STOPPED_OUTPUT)))
    assert departed(log.machine.store, ["n1"], servers=()) == []
    log.do(c.SessionDestroy(WITHOUT_CHECKS))
    assert departed(log.machine.store, ["n1"], servers=()) == ["n1"]
    assert departed(log.machine.store, ["n1"], servers=["n1"]) == []
