"""A gateway applies one change with the same work among few and many routes, certificates and instances."""

import pytest
from msgspec.structs import replace

from raftstate.model.proxy.sidecar import Endpoint, SidecarUpdate, SidecarUpstream
from raftstate.model.proxy.sidecar_changes import DeltaDecoder, DeltaEncoder
from tests.support.gateways.ingress import certificate_for, gateway, https, listener_upstream, to_all
from tests.support.sidecars.agentless import Mesh
from tests.support.timing.work import counted

FEW, MANY = 10, 150


@pytest.fixture(scope="module")
def specs() -> dict[str, SidecarUpstream]:
    """A listener with few or many of everything, and the same after each kind of change."""
    certificates = [certificate_for(f"h{n}.example") for n in range(MANY + 1)]
    found = {}
    for count in (FEW, MANY):
        for step, (routes, instances, renewed) in enumerate(((0, 0, 0), (1, 0, 0), (1, 1, 0), (1, 1, 1))):
            entries = {
                ("http-route", f"r{n}"): to_all(f"s{n}", Hostnames=[f"h{n}.example"]) for n in range(count + routes)
            }
            endpoints = {f"s{n}": Endpoint("n", "127.0.0.1", n + 1, f"s{n}", "1") for n in range(count + instances)}
            tls = https(certificates[-renewed], *certificates[1:count])
            found[f"{count} {step}"] = listener_upstream(1, entries, endpoints, tls)
    return found


async def test_the_cost_of_one_change_does_not_depend_on_size(specs: dict[str, SidecarUpstream]) -> None:
    calls: dict[int, list[int]] = {FEW: [], MANY: []}
    async with Mesh() as mesh, gateway(mesh) as edge:
        for count, costs in calls.items():
            shortener, expander = DeltaEncoder(), DeltaDecoder()
            for step in range(4):
                spec = replace(specs[f"{count} {step}"], bind_port=edge.port)
                line = shortener.encode_delta(SidecarUpdate(step, upstreams=(spec,)))
                with counted() as work:
                    await edge.member.sidecar.apply(expander.apply_delta(line))
                costs.append(work.calls)
    assert all(many - few < MANY - FEW for few, many in zip(calls[FEW][1:], calls[MANY][1:], strict=True)), calls
