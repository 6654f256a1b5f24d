"""When an agent surveys its host's processes."""

import asyncio

import pytest

from node.agent import process_monitor
from node.agent.retired_proxies import RetiredProxies
from node.backend.protocol.reports import SidecarState
from node.host.process_state.records import RECORDER
from node.host.process_state.status import LOCKED_OUT, Condition, ProcessStatus


async def test_a_new_sidecars_unit_is_known_before_anyone_watches(monkeypatch, tmp_path):
    monkeypatch.setattr(process_monitor, "PAUSE_S_MIN", 0)
    changes = asyncio.Queue()
    surveys = iter([[ProcessStatus("lictor-agent")], [ProcessStatus("lictor-sidecar@a", unit_state="active")]])
    monitor = process_monitor.ProcessMonitor(
        lambda: changes.put_nowait(None), RetiredProxies(tmp_path / "retired", ())
    )
    task = asyncio.create_task(monitor.run(lambda: next(surveys)))
    sidecars = [SidecarState("api", "a", True)]
    async with asyncio.timeout(process_monitor.IDLE_INTERVAL_S / 2):
        await changes.get()
        assert monitor.report(sidecars) == ()
        await changes.get()
    assert [status.service for status in monitor.report(sidecars)] == ["api"]
    task.cancel()


@pytest.fixture
def with_records(monkeypatch, tmp_path):
    monkeypatch.setattr(RECORDER, "directory", tmp_path)


def locked_out(instance):
    return ProcessStatus(f"lictor-sidecar@{instance}", conditions=(Condition(LOCKED_OUT, instance),))


async def reported_by(retired, *statuses):
    """Return the instances that a new monitor reports after one survey."""
    surveyed = asyncio.Event()
    monitor = process_monitor.ProcessMonitor(surveyed.set, retired)
    task = asyncio.create_task(monitor.run(lambda: statuses))
    await surveyed.wait()
    task.cancel()
    return [status.instance for status in monitor.report([])]


@pytest.mark.usefixtures("with_records")
@pytest.mark.parametrize("deregistered", ["web", "web-sidecar-proxy"])
async def test_a_retired_proxy_is_not_locked_out_even_after_the_agents_restart(tmp_path, deregistered):
    registered = set()
    retired = RetiredProxies(tmp_path / "retired", registered)
    retired.add(deregistered)
    assert await reported_by(retired, ProcessStatus("lictor-sidecar@web")) == []  # its record may come later
    assert await reported_by(retired, locked_out("web"), locked_out("api")) == ["api"]

    restarted = RetiredProxies(tmp_path / "retired", registered)
    assert await reported_by(restarted, locked_out("web")) == []
    registered.add(deregistered)
    assert await reported_by(restarted, locked_out("web")) == ["web"]


@pytest.mark.usefixtures("with_records")
async def test_a_retired_proxy_is_forgotten_once_it_has_stopped(tmp_path):
    retired = RetiredProxies(tmp_path / "retired", ())
    retired.add("web")
    await reported_by(retired, locked_out("web"))
    await reported_by(retired, ProcessStatus("lictor-sidecar@web", is_running=False))
    assert await reported_by(retired, locked_out("web")) == ["web"]
    assert await reported_by(RetiredProxies(tmp_path / "retired", ()), locked_out("web")) == ["web"]
