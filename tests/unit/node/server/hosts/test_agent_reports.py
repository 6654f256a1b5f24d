"""A step of a node CA rotation is complete only by reports about that step."""

from node.backend.protocol.wire import AgentsReport
from node.server.hosts.agent_reports import AgentReports, LaggingNodes


def test_reports_about_the_previous_step_do_not_complete_the_next_one() -> None:
    versions = ["old"]
    reports = AgentReports(3.0, lambda: versions[-1])
    for now in range(10):
        reports.merge("s", AgentsReport([], "old", []), now)
    assert reports.without_trust.no_lagging_nodes(["s"], 9.5)
    versions.append("new")
    assert not reports.without_trust.no_lagging_nodes(["s"], 9.5)


def test_a_server_that_falls_silent_during_a_step_does_not_complete_it() -> None:
    nodes = LaggingNodes(10.0)
    nodes.report("s", [], 0.0)
    assert not nodes.no_lagging_nodes(["s"], 20.0)
