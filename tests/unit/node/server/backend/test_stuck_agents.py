"""Only failures that last make an agent stuck."""

from node.server.backend.stuck_agents import StuckAgents


def test_an_agent_is_stuck_while_its_requests_keep_failing():
    agents = StuckAgents()
    for now in (0, 9, 14):  # the pause ends the first streak
        agents.record_failure("a", "behind", now)
    assert agents.problem_of("a", 14) == ""
    agents.record_failure("a", "behind", 19)
    assert (agents.problem_of("a", 27), agents.problem_of("b", 27)) == ("behind", "")
    assert agents.problem_of("a", 28) == ""
