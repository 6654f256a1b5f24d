"""What a diagnosis takes from the history: when findings began and ended, and which changes it blames."""

from __future__ import annotations

from node.backend.protocol.audit_log_rpcs import Actor
from node.backend.protocol.history_rpcs import Entry, RowChange
from node.observability.diagnosis.collector.changes import _blame, _suspects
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


def test_undo_is_offered_only_for_a_change_that_can_explain_the_failure():
    route, intention = (
        (Entry(index, time_text(index), Actor("agent"), [], can_undo=True), RowChange(kind, "api", action))
        for index, kind, action in ((2, "http-route", "created"), (1, "intention", "deleted"))
    )
    assert [_blame([route], cause).undo_index for cause in ("route", "denied", "app")] == [2, 0, 0]
    texts, index = _blame([route, intention], "denied")
    assert (index, [text.partition("/")[0] for text in texts]) == (1, ["intention", "http-route"])
