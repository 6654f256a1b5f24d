"""Each warning about a process is reported by itself."""

from node.host.process_state.status import AGENT, CRASHES_MIN, WAITING, Condition, ProcessStatus


def test_any_one_warning_makes_a_process_unhealthy():
    warnings = {
        "is_running": False,
        "crashes": CRASHES_MIN,
        "next_start_error": "invalid file",
        "disabled": "masked",
        "lost_socket": "agent.sock",
        "conditions": (Condition(WAITING, "for its disk"),),
    }
    assert ProcessStatus(AGENT, crashes=CRASHES_MIN - 1).is_healthy
    assert [field for field, value in warnings.items() if ProcessStatus(AGENT, **{field: value}).is_healthy] == []
