"""Retries and circuit breakers of the services behind one listener."""

import asyncio

import msgspec
import pytest

from node.backend.selection.proxy_settings import upstream_overrides
from tests.support.gateways.ingress import listener_upstream, to_all
from tests.support.promises import eventually
from tests.unit.proxy.filters.stage import INGRESS, RESET, Server, _sidecar, stage

pytestmark = pytest.mark.parametrize("case", [(INGRESS, "http", "http"), (INGRESS, "http2", "http")], ids="-".join)


@pytest.mark.parametrize(("resets", "status"), [(3, 200), (4, 503)])
async def test_each_reset_by_the_app_is_one_attempt(case, resets: int, status: int) -> None:
    async with stage(case) as s:
        await s.route(NumRetries=3)
        await s.request()  # the next request reuses this connection
        s.server.statuses = [RESET] * resets
        assert ((await s.request()).status, len(s.server.seen)) == (status, 5)


async def test_a_slow_service_uses_only_its_own_limit(case) -> None:
    async with stage(case) as s:
        slow = Server("http")
        member = await _sidecar(s.mesh, "slow", slow)
        await member.allow("edge")
        routes = {("http-route", name): to_all(name, f"/{name}") for name in ("api", "slow")}
        spec = listener_upstream(s.port, routes, {"api": s.callee.endpoint, "slow": member.endpoint})
        limits = {"Overrides": [{"Name": "slow", "Limits": {"MaxConcurrentRequests": 2}}]}
        config, overrides = {"limits": {"max_concurrent_requests": 1}}, upstream_overrides({"UpstreamConfig": limits})
        await s.caller.push(upstreams=(msgspec.structs.replace(spec, config=config, overrides=overrides),))
        held = [asyncio.create_task(s.request("/slow")) for _ in range(2)]
        await eventually(lambda: len(slow.seen) == 2)
        assert [(await s.request(path)).status for path in ("/slow", "/api")] == [503, 200]
        slow.open.set()
        assert [one.status for one in await asyncio.gather(*held)] == [200, 200]
