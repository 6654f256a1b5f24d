"""The work of a terminating gateway for one changed service does not depend on the number of services."""

import sys
import time
from typing import Any

from raftstate.model.proxy.external import ExternalEndpoint, ExternalService
from raftstate.model.proxy.sidecar import SidecarUpdate
from tests.support.sidecars.agentless import Mesh


def service(name: str, port: int) -> ExternalService:
    return ExternalService(name, endpoints=(ExternalEndpoint("127.0.0.1", port),))


async def lines_run_for_one_change(count: int) -> int:
    lines = 0

    def trace(*_: Any) -> Any:
        nonlocal lines
        lines += 1
        return trace

    async with Mesh() as mesh:
        gateway = await mesh.member("egress", "egress-1")
        first, *others = (service(f"x{number}", 30000 + number) for number in range(count))
        await gateway.push(external=(first, *others))
        proxy, tracer = gateway.sidecar, sys.gettrace()
        update = SidecarUpdate(version=proxy.config.version + 1, external=(service(first.name, 443), *others))
        sys.settrace(trace)
        try:
            await proxy.apply(update)
            proxy.roles.tick(time.monotonic(), sweep=False)
            proxy.take_demands()
            states = proxy.status().external
        finally:
            sys.settrace(tracer)
        assert (len(states), states[0].endpoints) == (count, ("127.0.0.1:443",))
    return lines


async def test_a_change_runs_no_code_for_the_other_services() -> None:
    assert await lines_run_for_one_change(500) < await lines_run_for_one_change(10) + 100
