"""When an agent surveys its host's processes."""

from __future__ import annotations

import asyncio

from node.agent import process_monitor
from node.backend.protocol.reports import SidecarState
from node.host.process_state.status import ProcessStatus


async def test_a_new_sidecars_unit_is_known_before_anyone_watches(monkeypatch):
    monkeypatch.setattr(process_monitor, "PAUSE_S_MIN", 0)
    changes = asyncio.Queue()
    surveys = iter([[ProcessStatus("lictor-agent")], [ProcessStatus("lictor-sidecar@a", unit_state="active")]])
    monitor = process_monitor.ProcessMonitor(lambda: changes.put_nowait(None))
    task = asyncio.create_task(monitor.run(lambda: next(surveys)))
    sidecars = [SidecarState("api", "a", True)]
    async with asyncio.timeout(process_monitor.IDLE_INTERVAL_S / 2):
        await changes.get()
        assert monitor.report(sidecars) == ()
        await changes.get()
    assert [status.service for status in monitor.report(sidecars)] == ["api"]
    task.cancel()
