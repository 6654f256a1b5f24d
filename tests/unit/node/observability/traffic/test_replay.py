"""Calls are charted once, and at their own time, whatever restarts or reconnects between a sidecar and a server."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import Mock

import msgspec
import pytest

from node.agent.mesh_reports import MeshReports
from node.agent.streams.connected import ConnectedSidecar
from node.agent.streams.traffic import TrafficReports
from node.backend.protocol.reports import AgentTraffic, GetHistory, Report, SidecarState
from node.observability.traffic.history import service_history
from node.observability.traffic.merge import traffic_of
from node.server.traffic.mesh_traffic import MeshTraffic
from raftstate.model.proxy.route_traffic import RouteCounts
from raftstate.model.proxy.sidecar import SidecarAck
from raftstate.model.proxy.traffic import CallerCounts, SidecarTraffic
from raftstate.model.wire import to_msgpack

START = 1_800_000_000.0
RATE = 3
INTERVAL_S = 15


class ReportingProxy:
    """A proxy that serves `RATE` calls per second, its agent and two servers. In its first minute, all calls fail
    slowly.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = self.proxy_since = START
        monkeypatch.setattr("time.time", lambda: self.now)
        monkeypatch.setattr(MeshTraffic, "_now", lambda _: self.now)
        self.servers = [MeshTraffic(name, Mock(), tuple, tuple) for name in ("s1", "s2")]
        self.is_older_agent = False
        self.restart_agent()

    def restart_agent(self) -> None:
        self.connected: dict[str, ConnectedSidecar] = {}
        self.traffic = TrafficReports(self.connected, Mock())
        self.agent = MeshReports(Mock(), Mock(services={}), Mock(), self.traffic, Mock(), tuple, None, Mock())

    def connect(self) -> None:
        feed = Mock(used_upstreams=tuple, sent=Mock(tests=(), describe_tests=lambda at: ""))
        self.connected["api"] = ConnectedSidecar("api", feed, Mock(), "api", "api", Mock(), acked_at=self.now)

    def disconnect(self) -> None:
        del self.connected["api"]
        self.traffic.ledger.end("api")

    def _acknowledge(self, proxy: ConnectedSidecar) -> None:
        calls = round((self.now - self.proxy_since) * RATE)
        errors = min(calls, 60 * RATE)
        latency = (0, 0, 0, calls - errors, *[0] * 8, errors, 0, 0)
        counts = CallerCounts("web", "http", calls, errors, latency=latency, last_call=self.now)
        routes = (RouteCounts("http", "shop", calls, errors, latency=latency),)
        proxy.acked_at = self.now
        self.traffic.record_ack(proxy, SidecarAck(traffic=SidecarTraffic(self.proxy_since, (counts,), routes=routes)))

    async def run(self, seconds: int, server: int = 0) -> AgentTraffic:
        """Let time pass, and return the agent's last report. The routes are reported as the gateway ``edge``."""
        for _ in range(seconds // INTERVAL_S):
            self.now += INTERVAL_S
            if (proxy := self.connected.get("api")) is not None and not proxy.unresponsive:
                self._acknowledge(proxy)
            routes = self.traffic.with_reported_state("api", SidecarState("api", "api", True)).routes
            gateway = SidecarState("edge", "edge", True, routes=routes)
            report = msgspec.structs.replace(self.agent.report(), sidecars=(gateway,))
            rows = msgspec.msgpack.decode(to_msgpack(report))
            if self.is_older_agent:
                rows = [[pair[:24] for pair in rows[0]], *rows[1:3]]
            held = asyncio.ensure_future(self.servers[server].report(Report(to_msgpack(rows), "n1")))
            await asyncio.sleep(0)
            held.cancel()
        return report

    async def chart(self, service: str) -> list[float]:
        parts = [await server.history(GetHistory(service, own=True)) for server in self.servers]
        return [point.calls_per_second for point in service_history(parts, self.now).points]

    async def assert_no_replay(self) -> None:
        await self.run(120)
        for service in ("api", "edge"):
            chart = await self.chart(service)
            assert max(chart) == pytest.approx(RATE), (service, chart)
            assert chart[-2] == pytest.approx(RATE)


@pytest.fixture
async def mesh(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ReportingProxy]:
    """A mesh that has run for half an hour."""
    mesh = ReportingProxy(monkeypatch)
    mesh.connect()
    await mesh.run(1800)
    yield mesh
    for server in mesh.servers:
        await server.close()


@pytest.mark.parametrize("is_older_agent", [False, True])
@pytest.mark.parametrize("reconnects_after_s", [0, INTERVAL_S])
async def test_an_agent_restarts(mesh: ReportingProxy, reconnects_after_s: int, is_older_agent: bool) -> None:
    mesh.restart_agent()
    mesh.is_older_agent = is_older_agent
    if reconnects_after_s:
        await mesh.run(reconnects_after_s)
    mesh.connect()
    await mesh.assert_no_replay()


async def test_old_errors_and_latencies_are_not_current_after_an_agent_restart(mesh: ReportingProxy) -> None:
    mesh.restart_agent()
    mesh.connect()
    (pair,) = traffic_of([("n1", await mesh.run(INTERVAL_S))], ())["Pairs"]
    assert (pair["RecentErrors"], pair["ErrorsPerSecond"], pair["P99Ms"]) == (0, 0, 0)
    assert (pair["Calls"], pair["Errors"]) == (1815 * RATE, 60 * RATE), "the totals are kept"


async def test_a_sidecar_reconnects_after_minutes(mesh: ReportingProxy) -> None:
    mesh.disconnect()
    await mesh.run(600)
    mesh.connect()
    await mesh.assert_no_replay()


async def test_a_sidecar_responds_again_after_minutes(mesh: ReportingProxy) -> None:
    mesh.connected["api"].unresponsive = True
    await mesh.run(600)
    mesh.connected["api"].unresponsive = False
    await mesh.assert_no_replay()


async def test_a_reloaded_sidecar_loses_no_call(mesh: ReportingProxy) -> None:
    mesh.proxy_since = mesh.now
    mesh.connect()
    await mesh.assert_no_replay()
    assert min((await mesh.chart("api"))[-10:]) == pytest.approx(RATE)


async def test_an_agent_moves_to_another_server_and_back(mesh: ReportingProxy) -> None:
    for _ in range(3):
        await mesh.run(INTERVAL_S)
        mesh.now -= 2  # it is back before the first server takes it for silent
        await mesh.run(2 * INTERVAL_S, server=1)
    await mesh.assert_no_replay()
