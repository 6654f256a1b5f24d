"""The agent probes in place of a sidecar that cannot, but never in place of one that is frozen."""

import asyncio
from types import SimpleNamespace

import pytest

from node.agent.streams import probes
from raftstate.model.proxy.sidecar import CALLER_HUNG


@pytest.mark.parametrize("acknowledges", [True, False])
async def test_a_sidecar_that_sends_no_results(acknowledges: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def request_probes(request) -> None:
        if acknowledges:  # it runs, but has lost the request
            sidecar.acked_at = asyncio.get_running_loop().time()

    sidecar = SimpleNamespace(acked_at=0.0, feed=SimpleNamespace(watch=object(), request_probes=request_probes))
    monkeypatch.setattr(probes, "for_instance", lambda *_: sidecar)
    monkeypatch.setattr(probes, "PROBE_WAIT_S", 0.01)
    results = await probes.SidecarProbes({}).run("web-1", [object()])
    assert results is None if acknowledges else [result.cause for result in results] == [CALLER_HUNG]
