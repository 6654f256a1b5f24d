"""A sidecar polls its starting application itself, and reports once."""

import asyncio

import pytest

from node.processes.sidecar.agent_stream import run_check
from proxy.control import probes
from proxy.control.probes import Prober
from raftstate.model.proxy.sidecar import ProbeRequest, ProbeResult
from tests.support.timing.virtual_time import in_virtual_time, loop_clock


@pytest.mark.parametrize(
    ("wait_s", "listens_at_s", "cause", "reported_at_s"),
    [(20, 0, "", 0), (20, 3, "", 3), (20, 15, "", 15), (20, 60, "app-down", 20), (0, 3, "app-down", 0)],
)
@in_virtual_time
async def test_the_report_follows_the_start_or_the_end_of_the_wait(
    monkeypatch: pytest.MonkeyPatch, wait_s: float, listens_at_s: float, cause: str, reported_at_s: float
) -> None:
    loop = asyncio.get_running_loop()
    began = loop.time()

    async def probe_app(*_: object) -> ProbeResult:
        return ProbeResult("" if loop.time() - began >= listens_at_s else "app-down")

    monkeypatch.setattr(probes, "time", loop_clock())
    monkeypatch.setattr(probes, "probe_app", probe_app)
    prober, reported = Prober(None, run_check), asyncio.Event()
    prober.on_outcome = reported.set
    prober.start([ProbeRequest("id", (), app=True, wait_s=wait_s)])
    await reported.wait()
    assert [result.cause for report in prober.take_results() for result in report.results] == [cause]
    assert 0 <= loop.time() - began - reported_at_s <= min(1.0, 0.05 + reported_at_s / 10)
