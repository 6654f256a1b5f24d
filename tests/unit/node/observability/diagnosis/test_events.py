"""When findings began and ended."""

from __future__ import annotations

from pathlib import Path

from node.observability.diagnosis.events import EVENTS_MAX, RESUME_S, EventLog
from node.observability.diagnosis.findings import Problem
from node.observability.traffic.merge import time_text
from tests.support.acl import ROOT, guarded, token_with

AT = 1_800_000_000.0


def finding(service: str = "api", level: int = 0, text: str = "fails") -> Problem:
    return Problem("errors", level, text, service=service, code="app-errors")


def test_a_finding_is_one_event_at_its_worst_while_its_figures_change() -> None:
    log = EventLog()
    for second, found in enumerate([[], [finding(text="90 %")], [finding(level=3, text="1 %")], [], []]):
        log.record(found, AT + second, is_complete=True)
    (event,) = log.events()
    assert event.finding.text == "90 %"
    assert [event.last_absent, event.began, event.last_seen, event.ended] == [time_text(AT + n) for n in range(4)]


def test_a_finding_that_returns_soon_continues_its_event() -> None:
    log = EventLog()
    for second, found in ((0, [finding()]), (1, []), (2, [finding()]), (3, []), (3 + RESUME_S, [finding()])):
        log.record(found, AT + second, is_complete=True)
    assert [event.ended for event in log.events()] == ["", time_text(AT + 3)]


def test_an_incomplete_diagnosis_ends_nothing() -> None:
    log = EventLog()
    log.record([finding()], AT, is_complete=True)
    log.record([], AT + 1, is_complete=False)
    assert log.events()[0].ended == ""


def test_events_are_bounded_and_those_that_last_are_kept() -> None:
    log = EventLog()
    for number in range(2 * EVENTS_MAX):
        log.record([finding(), finding(str(number))], AT + number, is_complete=True)
    assert (len(log.events()), log.events()[1].began) == (EVENTS_MAX, time_text(AT))
    log.record([finding(f"new-{number}") for number in range(2 * EVENTS_MAX)], AT + 1000, is_complete=True)
    assert len(log.events()) == EVENTS_MAX


async def test_a_restricted_token_neither_reads_nor_ends_events(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:

        async def events(secret: str) -> list[str]:
            async with node.http.get(
                f"{node.url}/v1/mesh/status?events", headers={"X-Consul-Token": secret}
            ) as reply:
                body = await reply.json()
            return [event["Ended"] for event in body["Events"] if event["Finding"]["Service"] == "db"]

        row = {"ID": "db", "Name": "db", "Check": {"TTL": "1m"}}
        async with node.http.put(f"{node.url}/v1/agent/service/register", json=row, headers={"X-Consul-Token": ROOT}):
            assert await events(ROOT) == [""]
        assert await events(await token_with(node.backend, 'service "web" { policy = "read" }')) == []
        assert await events(ROOT) == [""]
