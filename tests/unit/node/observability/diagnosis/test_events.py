"""What a diagnosis takes from the history: when findings began and ended, and which changes it blames."""

from node.backend.protocol.audit_log_rpcs import Actor
from node.backend.protocol.history_rpcs import Entry, RowChange
from node.observability.diagnosis.collector.changes import _suspects
from node.observability.diagnosis.events import finding_events
from node.observability.diagnosis.findings import Problem
from node.observability.traffic.merge import time_text


def entries(kind, *actions):
    """Return an entry for each second from 1, the newest first."""
    changes = (RowChange(kind, "api", action, services=("api",), instance="api-1") for action in actions)
    return [Entry(at, time_text(at), Actor("agent"), [change]) for at, change in enumerate(changes, 1)][::-1]


def test_events_have_the_times_of_their_writes():
    current = [Problem("", 0, "", service="api", code=code) for code in ("app-errors", "canary-rolled-back")]
    history = entries("check", "critical", "passing") + entries("canary", "waiting", "waiting", "rolled-back")
    assert [(event.finding.code, event.began, event.ended) for event in finding_events(current, history, 60)] == [
        ("app-errors", time_text(60), ""),
        ("canary-rolled-back", time_text(3), ""),
        ("check-failing", time_text(1), time_text(2)),
    ]


def test_only_the_departure_of_the_last_instance_is_blamed():
    history = entries("service", "deregistered", "registered")
    assert list(_suspects(history, ("service/api",), "unhealthy")) == []
    assert [entry.index for entry, _ in _suspects(history, ("service/api",), "not-registered")] == [1]


def test_a_route_is_not_blamed_for_a_denial_or_for_an_app_that_is_down():
    history = entries("http-route", "created")
    causes = [cause for cause in ("route", "denied", "app") if any(_suspects(history, ("http-route/api",), cause))]
    assert causes == ["route"]


def test_new_settings_of_a_check_do_not_end_its_failure():
    history = [
        Entry(index, f"1970-01-01T00:00:0{index}Z", None, [RowChange("check", "rds/sql", action, node="rds")])
        for index, action in ((3, "passing"), (2, "updated"), (1, "critical"))
    ]
    assert [event.ended for event in finding_events([], history, 60)] == ["1970-01-01T00:00:03.000Z"]
