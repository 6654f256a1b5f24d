"""The metrics that the alert on expiring gateway certificates uses."""

import time

import pytest

from proxy.telemetry.metrics import merged
from tests.support.gateways.ingress import certificate_for, gateway, https
from tests.support.sidecars.agentless import Mesh


@pytest.mark.parametrize("workers", [1, 2])
async def test_expiry_and_lifetime_do_not_depend_on_the_number_of_workers(workers: int) -> None:
    async with Mesh() as mesh, gateway(mesh, secure=True) as edge:
        await edge.serve({}, {}, https(certificate_for("shop.example", days=2, age=1)))
        snapshot = merged([edge.member.sidecar.metrics.snapshot()] * workers)
    labels = (("listener", "web"), ("host", "shop.example"))
    values = {name: value for name, own, value in snapshot.gauges if own == labels}
    assert values["lictor_public_certificate_expiry_seconds"] == pytest.approx(time.time() + 2 * 86_400, abs=120)
    assert values["lictor_public_certificate_lifetime_seconds"] == pytest.approx(3 * 86_400, abs=2)
