"""What a node that cannot start tells the servers, and how often."""

import asyncio
from types import SimpleNamespace

from node.backend.protocol.down_rpcs import ReportDown
from node.processes.startup import down_reporter
from node.processes.startup.down_reporter import REPEAT_S, DownReporter
from tests.support.timing.virtual_time import in_virtual_time


@in_virtual_time
async def test_a_wait_is_reported_at_intervals_and_an_exit_at_once(monkeypatch):
    recorded = []
    sent = []
    monkeypatch.setattr(down_reporter, "RECORDER", SimpleNamespace(report=lambda _, text: recorded.append(text)))
    reporter = DownReporter(None)
    reporter.damage = "a torn log"
    monkeypatch.setattr(reporter, "_send", lambda report: asyncio.sleep(0, sent.append(report)))
    for condition in ("first", "too soon", "again"):
        await reporter.waits(condition)
        await asyncio.sleep(0.6 * REPEAT_S)
    await reporter.exits("disk full")
    assert sent == [
        ReportDown(damage="a torn log", waits_until="first"),
        ReportDown(damage="a torn log", waits_until="again"),
        ReportDown("disk full", "a torn log"),
    ]
    assert recorded[0] == "its Raft data is damaged (a torn log), and it waits until first"
