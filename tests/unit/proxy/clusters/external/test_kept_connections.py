"""Requests to an external service are balanced, pooled and follow its endpoints, over both HTTP versions."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from proxy.clusters.external import addresses
from proxy.net.tcp import Address
from raftstate.model.proxy.external import ExternalEndpoint
from raftstate.model.proxy.request_tests import Mirror, RequestTests
from raftstate.model.proxy.sidecar import SidecarUpstream
from tests.support.gateways.egress import egress, serving_tls
from tests.support.gateways.kept_connections import Stage
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh


@pytest.fixture(params=["http", "http2"])
async def stage(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Stage]:
    async def loopback(_: str, port: int) -> tuple[list[Address], float]:
        return [(socket.AF_INET, ("127.0.0.1", port))], 60.0

    monkeypatch.setattr(addresses, "resolve_with_ttl", loopback)
    monkeypatch.setattr(addresses, "LOCAL_NAMES", ("one.example", "two.example"))
    async with AsyncExitStack() as stack:
        mesh = await stack.enter_async_context(Mesh())
        made = Stage(await stack.enter_async_context(egress(mesh)), request.param)
        for server in (made.one, made.two):
            server.port = await stack.enter_async_context(serving_tls(None, server.serve))
        stack.callback(made.close)
        yield made


async def test_requests_leave_a_removed_endpoint_and_carry_the_host_of_the_new_one(stage: Stage) -> None:
    one, two = ExternalEndpoint("one.example", stage.one.port), ExternalEndpoint("two.example", stage.two.port)
    await stage.endpoints(one)
    await stage.request()
    await stage.endpoints(two)
    await stage.request()
    assert stage.one.hosts == [f"one.example:{one.port}"]
    assert stage.two.hosts == [f"two.example:{two.port}"]
    stage.gateway.gateway.sidecar.roles.tick(time.monotonic(), sweep=False)
    await eventually(lambda: not stage.one.open)


async def test_the_requests_of_one_connection_are_balanced(stage: Stage) -> None:
    await stage.both_endpoints()
    for _ in range(6):
        await stage.request()
    assert stage.one.hosts == [f"one.example:{stage.one.port}"] * 3
    assert stage.two.hosts == [f"two.example:{stage.two.port}"] * 3
    assert (stage.one.connections, stage.two.connections) == (1, 1)


async def test_callers_share_a_connection_and_their_bytes_are_counted(stage: Stage) -> None:
    await stage.endpoints(ExternalEndpoint("one.example", stage.one.port))
    for _ in range(3):
        await stage.new_caller()
        assert await stage.request() == 200
    assert stage.one.connections == 1
    pairs = stage.gateway.gateway.sidecar.context.metrics.pairs
    stats = pairs["inbound", "web", "api"]
    assert (stats.total, stats.bytes_in > 0, stats.bytes_out > 0) == (3, True, True)
    stage.close()
    await eventually(lambda: not stats.active)


@pytest.mark.parametrize("stage", ["http"], indirect=True)
async def test_a_connection_with_an_ntlm_login_is_not_shared(stage: Stage) -> None:
    await stage.endpoints(ExternalEndpoint("one.example", stage.one.port))
    await stage.request(b"Authorization: NTLM TlRMTVNTUAAB\r\n")
    await stage.request()
    assert stage.one.connections == 1
    await stage.new_caller()
    await stage.request()
    assert stage.one.connections == 2


async def test_a_lost_request_is_retried_with_the_host_of_another_endpoint(stage: Stage) -> None:
    stage.one.drops = True
    await stage.both_endpoints()
    assert [await stage.request(), await stage.request()] == [200, 200]
    assert set(stage.one.hosts) == {f"one.example:{stage.one.port}"}
    assert stage.two.hosts == [f"two.example:{stage.two.port}"] * 2


async def test_a_request_that_every_endpoint_drops_gets_a_502(stage: Stage) -> None:
    stage.one.drops = stage.two.drops = True
    await stage.both_endpoints()
    assert await stage.request() == 502


async def test_requests_avoid_endpoints_that_refuse_connections(stage: Stage) -> None:
    dead = [ExternalEndpoint("127.0.0.1", port) for port in free_ports(4)]
    await stage.endpoints(ExternalEndpoint("one.example", stage.one.port), *dead)
    assert [await stage.request() for _ in range(6)] == [200] * 6


async def test_a_call_is_refused_while_no_endpoint_is_reachable(stage: Stage) -> None:
    await stage.endpoints(ExternalEndpoint("one.example", stage.one.port))
    await stage.request()
    await stage.endpoints(ExternalEndpoint("127.0.0.1", free_ports(1)[0]))
    await stage.new_caller()
    with pytest.raises((AssertionError, asyncio.IncompleteReadError, ConnectionError)):
        await stage.request()
    (counts,) = stage.gateway.gateway.sidecar.report().traffic
    assert counts.failed_by.endswith("Connection refused")


async def test_a_request_on_a_keep_alive_connection_reports_why_no_endpoint_is_reachable(stage: Stage) -> None:
    await stage.endpoints(ExternalEndpoint("one.example", stage.one.port))
    caller = stage.gateway.caller
    await caller.route("backend", stage.gateway.endpoint("api"), protocol=stage.protocol)
    assert await stage.request() == 200
    await stage.endpoints(ExternalEndpoint("127.0.0.1", free_ports(1)[0]))
    assert await stage.request() == 503
    assert b"Connection refused" in stage.body


async def test_the_pool_of_a_removed_service_is_closed(stage: Stage) -> None:
    await stage.endpoints(ExternalEndpoint("one.example", stage.one.port))
    await stage.request()
    stage.close()
    gateway = stage.gateway.gateway
    await eventually(lambda: not gateway.sidecar.live_calls())
    await gateway.push(external=())
    gateway.sidecar.roles.tick(time.monotonic(), sweep=False)
    await eventually(lambda: not stage.one.open)


async def test_requests_follow_a_dns_change(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    queries = []

    async def moved(name: str, _: int) -> tuple[list[Address], float]:
        queries.append(name)
        return [(socket.AF_INET, ("127.0.0.1", stage.two.port))], 60.0

    await stage.endpoints(ExternalEndpoint("one.example", stage.one.port))
    await stage.request()
    monkeypatch.setattr(addresses, "resolve_with_ttl", moved)
    stage.gateway.gateway.sidecar.roles.terminating.tick(asyncio.get_running_loop().time() + 60, sweep=False)
    await eventually(lambda: bool(queries))
    await stage.request()
    assert (len(stage.one.hosts), len(stage.two.hosts)) == (1, 1)


async def test_an_endpoint_that_only_returns_server_errors_is_ejected(stage: Stage) -> None:
    one, two = ExternalEndpoint("one.example", stage.one.port), ExternalEndpoint("two.example", stage.two.port)
    stage.one.status = 500
    await stage.endpoints(one)
    await stage.request()
    await stage.endpoints(one, two)
    for _ in range(13):
        await stage.request()
    assert (len(stage.one.hosts), len(stage.two.hosts)) == (5, 9)


async def test_requests_to_an_external_service_are_mirrored(stage: Stage) -> None:
    gateway = stage.gateway.gateway
    target = await gateway.mesh.member("next", "next-1", port=stage.two.port)
    await target.allow("egress")
    upstream = SidecarUpstream("copies for next", "next", "", 0, stage.protocol, (target.endpoint,), mirror_only=True)
    await gateway.push(upstreams=(upstream,))
    tests = (RequestTests("request-tests 'api'", time.time() + 60, mirrors=(Mirror("next", 100),)),)
    await stage.endpoints(ExternalEndpoint("one.example", stage.one.port), tests=tests)
    await stage.request()
    await eventually(lambda: [counts.same_status for counts in gateway.sidecar.report().mirrored] == [1])
    assert (len(stage.one.hosts), len(stage.two.hosts)) == (1, 1)
