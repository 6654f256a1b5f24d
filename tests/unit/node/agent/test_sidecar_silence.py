"""A hung sidecar stays connected but does not respond, which its check reports. An instance has one sidecar."""

import asyncio
import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from node.agent.registrations import NotRegistered
from node.agent.store import AgentStore
from node.agent.streams.connected import ConnectedSidecar
from node.agent.streams.traffic import TrafficReports
from node.backend.protocol.reports import SidecarState
from node.config.definitions.services_and_checks import CheckDefinition
from raftstate.model.proxy.route_traffic import RouteCounts
from raftstate.model.proxy.sidecar import SidecarAck
from raftstate.model.proxy.traffic import CallerCounts, SidecarTraffic
from tests.support.api.http_api import serving
from tests.support.api.sidecar_check import CHECK, SIDECAR, opened, status
from tests.support.api.sidecar_stream import SERVER_SIDECAR, register
from tests.support.promises import eventually


@pytest.mark.slow
async def test_a_sidecar_that_does_not_acknowledge_its_lines_is_critical_until_it_does(tmp_path: Path) -> None:
    async with serving(tmp_path, sidecar_ack_timeout_s=2.0, heartbeat_s=0.05) as node:
        await register(node)
        stream = await opened(node)
        answer = f"/v1/agent/connect/answer/{SIDECAR}"
        assert status(node)[0] == "passing"
        await eventually(lambda: status(node)[0] == "critical")
        assert "has not responded" in status(node)[1]
        await node.put(answer, headers={"X-Lictor-Pid": "8"}, status=404)
        assert status(node)[0] == "critical"
        await node.put(answer, headers={"X-Lictor-Pid": "7"})
        assert status(node)[0] == "passing"
        # As long as it answers, it stays so.
        seen: list[str] = []
        stop_listening = node.agent.local.listen(lambda item: seen.append(item[1]))
        for _ in range(25):
            await asyncio.sleep(0.1)  # the very thing under test: time passes, answers come
            await node.put(answer, headers={"X-Lictor-Pid": "7"})
        stop_listening()
        assert CHECK not in seen
        await eventually(lambda: status(node)[0] == "critical")
        stream.close()
        await eventually(lambda: "disconnected" in status(node)[1])
        await node.put(answer, headers={"X-Lictor-Pid": "7"}, status=404)


async def test_a_sidecar_reports_whether_its_configuration_is_current(tmp_path: Path) -> None:
    async with serving(tmp_path, heartbeat_s=0.05) as node:
        await register(node)
        stream = await opened(node)
        version = 0

        async def line(key: str) -> None:
            nonlocal version
            while key not in (update := json.loads(await stream.content.readline())):
                version = update["Version"]
            version = update["Version"]

        def configuration() -> str:
            return node.agent.mesh_reports.report().sidecars[0].configuration

        async def applied() -> str:
            body = {"Version": version}
            await node.put(f"/v1/agent/connect/answer/{SIDECAR}", body, headers={"X-Lictor-Pid": "7"})
            return configuration()

        await line("Intentions")
        assert configuration() == "", "it has not said it"
        assert await applied() == "present"
        await node.put("/v1/connect/intentions/exact?source=a&destination=echo-server", {"Action": "allow"})
        await line("Intentions")
        assert configuration() == "old"
        assert not node.agent.mesh_reports.report().processes
        with patch("node.agent.streams.traffic.STUCK_AFTER_S", 0):
            await asyncio.sleep(0.002)  # the loop's clock counts milliseconds
            await node.put(f"/v1/agent/connect/answer/{SIDECAR}", {}, headers={"X-Lictor-Pid": "7"})
            (stuck,) = node.agent.mesh_reports.report().processes
            assert (stuck.service, stuck.conditions[0].reason) == ("echo-server", "proxy-stuck")
            assert await applied() == "present"
            assert not node.agent.mesh_reports.report().processes
        stream.close()


async def test_a_sidecar_that_sends_no_acknowledgements_is_passing_while_it_is_connected(tmp_path: Path) -> None:
    async with serving(tmp_path, sidecar_ack_timeout_s=0.1, heartbeat_s=0.05) as node:
        await register(node)
        stream = await opened(node, answers=False)
        for _ in range(8):
            await stream.content.readline()
        assert status(node)[0] == "passing"
        stream.close()


@pytest.mark.parametrize("replace", ["", "?replace-existing-checks=true"])
async def test_a_connected_sidecar_stays_healthy_when_its_service_is_registered_again(
    tmp_path: Path, replace: str
) -> None:
    """Nomad repeats registrations every 30 s, with checks of its own for the sidecar."""
    listening = {"Name": "Listening", "Interval": "10s", "TCP": "127.0.0.1:1"}
    sidecar = {"Port": 27001, "Checks": [{"Name": "Aliasing", "AliasService": "echo-server-1"}, listening]}
    again = {"ID": "echo-server-1", "Name": "echo-server", "Port": 8080, "Connect": {"SidecarService": sidecar}}
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", again)
        stream = await opened(node)
        await eventually(lambda: node.agent.local.health(SIDECAR)[0] == "passing")
        seen: list[str] = []
        node.agent.local.listen(lambda _: seen.append(node.agent.local.health(SIDECAR)[0]))
        await node.put(f"/v1/agent/service/register{replace}", again)
        assert set(seen) == {"passing"}
        stream.close()
        await eventually(lambda: "disconnected" in status(node)[1])
        await node.put("/v1/agent/service/register?replace-existing-checks=true", again)
        assert node.agent.local.health(SIDECAR)[0] == "critical"


@pytest.mark.parametrize("gone", ["echo-server-1", SIDECAR])
async def test_the_last_line_reports_the_deregistration(tmp_path: Path, gone: str) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/config", {"Kind": "mesh", "DrainTimeout": "0s"})
        await register(node)
        stream = await opened(node)
        first = json.loads(await stream.content.readline())
        assert first["Registered"] is True
        await node.put(f"/v1/agent/service/deregister/{gone}")
        lines = [json.loads(line) for line in (await stream.content.read()).splitlines()]
        assert lines[-1]["Registered"] is False
        assert [line for line in lines[:-1] if line.get("Registered") is False] == []


async def test_agent_shutdown_is_not_reported_as_a_deregistration(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node)
        stream = await opened(node)
        assert json.loads(await stream.content.readline())["Registered"] is True
        node.agent.streams.end_all()
        lines = [json.loads(line) for line in (await stream.content.read()).splitlines()]
        assert [line for line in lines if line.get("Registered") is False] == []


async def test_a_second_sidecar_of_an_instance_is_refused_with_the_pid_of_the_first(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node)
        stream = await opened(node, pid="4711")
        url = f"{node.url}/v1/agent/connect/proxy/another-sidecar/stream"
        async with node.http.post(url, json=SERVER_SIDECAR) as refused:
            text = await refused.text()
            assert refused.status == 409, text
        assert SIDECAR in text
        assert "4711" in text
        assert "another-sidecar" not in node.agent.local.services
        stream.close()
        await eventually(lambda: len(node.agent.streams) == 0)
        (await opened(node, "another-sidecar")).close()


async def test_a_check_is_deregistered_in_order_with_changes_of_its_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What is saved last must be what holds: a withdrawal that overtakes a registration would be undone by it."""
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "60s", "CheckID": "alive"}})
        save, gate, entered = AgentStore.save, asyncio.Event(), asyncio.Event()

        async def slow(self: AgentStore, id: str, saved: Any) -> None:
            entered.set()
            await gate.wait()
            await save(self, id, saved)

        monkeypatch.setattr(AgentStore, "save", slow)
        own = CheckDefinition(name="own", ttl=60.0, service_id="web")
        adding = asyncio.create_task(node.agent.registrations.register_check(own))
        await entered.wait()
        removing = [
            asyncio.create_task(node.agent.registrations.deregister_check("alive")),
            asyncio.create_task(node.agent.registrations.deregister_service("web")),
        ]
        done, _ = await asyncio.wait(removing, timeout=0.1)
        assert not done
        gate.set()
        await adding
        await asyncio.gather(*removing)
        with pytest.raises(NotRegistered):
            await node.agent.registrations.deregister_check("own")
    async with serving(tmp_path) as node:
        assert set(node.agent.local.checks) == set()
        assert set(node.agent.local.services) == set()


def test_the_last_rates_of_an_unresponsive_proxy_are_not_reported() -> None:
    feed = Mock(used_upstreams=tuple, sent=Mock(tests=(), describe_tests=lambda at: ""))
    proxy = ConnectedSidecar("edge", feed, Mock(), "edge", "edge", Mock(), acked_at=1.0)
    reports = TrafficReports({"edge": proxy}, Mock())
    for calls in (10, 20):
        proxy.acked_at += 2
        traffic = SidecarTraffic(1.0, (CallerCounts("web", calls=calls),), routes=(RouteCounts("http", "a", calls),))
        reports.record_ack(proxy, SidecarAck(traffic=traffic))

    def rates() -> tuple[float, float]:
        routes = reports.with_reported_state("edge", SidecarState("edge", "edge", True)).routes
        return reports.pairs(0.0)[0].calls_per_s, sum(route.calls_per_s for route in routes)

    assert rates() == (5.0, 5.0)
    proxy.unresponsive = True
    assert rates() == (0.0, 0.0)
    assert reports.pairs(0.0)[0].calls == 20
