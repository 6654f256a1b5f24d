"""Which connections to an HTTP upstream look like those of a database's client."""

import pytest

from proxy.telemetry.silent_clients import SilentClients


@pytest.mark.parametrize(
    ("closed", "still_open", "is_reported"),
    [
        ([], [(0, 30.0)], True),
        ([(0, 0.5)], [], True),
        ([(0, 0.001)] * 100, [(0, 0.001)], False),
        ([(80, 0.001)], [(0, 30.0)], False),
        ([(0, 5.0)], [(0, 30.0), (80, 30.0)], False),
    ],
    ids=["waits", "gives up", "probes the port", "has made a request", "is making a request"],
)
def test_only_a_caller_that_waits_and_never_sends_is_reported(closed, still_open, is_reported: bool) -> None:
    clients = SilentClients()
    for now in range(5):
        for connection in closed:
            clients.record(*connection)
        clients.tick(still_open, now)
    assert [streak.count for streak in clients.streaks(5, "web", "db", "db")] == [5] * is_reported
    assert not list(clients.streaks(100, "web", "db", "db")), "it has stopped trying"
