"""A server counts as unreachable only if it has called the leader well after its last response."""

import pytest

from node.server.rpc.server_calls import ServerCalls


@pytest.mark.parametrize(
    ("called_ago_s", "silent_s", "is_unreachable"),
    [
        pytest.param(2.0, 0.1, False, id="healthy"),
        pytest.param(5.0, 5.2, False, id="killed"),
        pytest.param(2.0, 20.0, True, id="blocked"),
        pytest.param(60.0, 90.0, False, id="blocked-then-killed"),
    ],
)
def test_a_call_shows_that_a_silent_server_runs(called_ago_s: float, silent_s: float, is_unreachable: bool) -> None:
    calls = ServerCalls()
    calls.record("c", 100.0 - called_ago_s)
    assert calls.unreachable({"b": 50.0, "c": silent_s}, 100.0) == ({"c"} if is_unreachable else set())
