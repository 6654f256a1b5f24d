"""What a chaos run concludes from its calls."""

from cli.local.chaos.call_report import unrecovered_routes
from cli.local.chaos.history import Fault, History, MeshCall


def test_a_route_that_has_worked_must_work_after_the_last_fault():
    calls = [
        MeshCall("recovers", 1, 2, ""),
        MeshCall("recovers", 5, 6, "connection failed"),
        MeshCall("recovers", 6, 7, ""),
        MeshCall("stays down", 1, 5, ""),
        MeshCall("stays down", 6, 7, "connection failed"),
        MeshCall("always denied", 6, 7, "403"),
    ]
    fault = Fault("kill-app", ("db-1",), 3, 4)
    assert unrecovered_routes(History(1, 8, [], [fault], [], calls=calls)) == ["stays down"]
    assert unrecovered_routes(History(1, 8, [], [], [], calls=calls)) == []
